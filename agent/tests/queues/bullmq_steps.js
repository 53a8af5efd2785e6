// Uses BullMQ step by step.
const { Queue, Worker } = require("bullmq");
const Redis = require("ioredis");

const input = require("readline").createInterface({ input: process.stdin })[Symbol.asyncIterator]();

async function expect(jobs, step) {
  console.log(`${jobs} ${step}`);
  await input.next();
}

async function main() {
  const url = process.env.REDIS_URL;
  const prefix = process.env.PREFIX || undefined;
  // A prefix with a hash tag is what BullMQ needs in a Redis Cluster.
  const connection = prefix ? new Redis.Cluster([url]) : new Redis(url, { maxRetriesPerRequest: null });
  const options = { connection, ...(prefix && { prefix }) };
  const [mail, video] = ["mail", "video"].map((name) => new Queue(name, options));
  const add = (job) => Promise.all([mail, video].map((queue) => queue.add("job", {}, job)));

  await add({ delay: 3_600_000 });
  await expect(0, "a job is delayed");
  await add({ priority: 3 });
  await expect(1, "a job has a priority");
  await add({ attempts: 2, backoff: 3_600_000 });
  await expect(2, "a job waits");
  await add({ delay: 1 });
  await expect(3, "a delayed job is due");

  const worker = new Worker("mail", null, options);
  const job = await worker.getNextJob("token");
  await expect(3, "one job runs");
  await mail.pause();
  await expect(1, "only the running job counts while the queue is paused");
  await mail.resume();
  await expect(3, "the queue is resumed");
  await job.moveToFailed(new Error("it failed"), "token", false);
  await expect(2, "a failed job is retried later");
  for (const token of ["second", "third"]) {
    await (await worker.getNextJob(token)).moveToCompleted("done", token, false);
  }
  await expect(0, "the other jobs have finished");
  process.exit(0);
}

main();
