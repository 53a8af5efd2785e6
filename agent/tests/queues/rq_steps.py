"""Uses RQ step by step."""
import os, sys
from datetime import datetime, timedelta, timezone

if os.environ["PREFIX"]:
    os.environ["RQ_KEY_PREFIX"] = os.environ["PREFIX"]

import redis, rq, rq.suspension

server = redis.Redis.from_url(os.environ["REDIS_URL"])


class Worker(rq.SimpleWorker):
    def subscribe(self):
        """Leaves out the thread for remote commands, which can delay the worker's exit by a minute."""


def expect(jobs, step):
    print(jobs, step, file=sys.__stdout__, flush=True)
    sys.stdin.readline()


def work():
    expect(3, "one job runs")
    rq.suspension.suspend(server)
    expect(1, "only the running job counts while workers are suspended")
    rq.suspension.resume(server)


def main():
    sys.stdout = sys.stderr
    mail, video = (rq.Queue(name, connection=server) for name in ("mail", "video"))
    now = datetime.now(timezone.utc)
    for queue in (mail, video):
        queue.enqueue_at(now + timedelta(hours=1), "os.getpid")
    expect(0, "a job is scheduled for later")

    for queue in (mail, video):
        queue.enqueue_at(now - timedelta(seconds=1), "os.getpid")
    expect(1, "a scheduled job is due")

    for queue in (mail, video):
        queue.enqueue("os.getpid")
        queue.enqueue("rq_steps.work", at_front=True)
    expect(3, "two jobs wait")

    Worker([mail], connection=server).work(burst=True)
    expect(1, "the waiting jobs have finished")

    Worker([mail], connection=server).work(burst=True, with_scheduler=True)
    expect(0, "a scheduler has started the due job")


if __name__ == "__main__":
    main()
