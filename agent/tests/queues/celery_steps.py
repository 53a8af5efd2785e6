"""Uses Celery step by step. A prefix also selects a topic exchange, and the priority options from Celery's manual."""
import os, subprocess, sys

import celery, redis
from kombu import Exchange, Queue

URL, PREFIX = os.environ["REDIS_URL"], os.environ["PREFIX"]
server = redis.Redis.from_url(URL)
app = celery.Celery("celery_steps", broker=URL)
topics = Exchange("topics", type="topic")
if PREFIX:
    app.conf.broker_transport_options = {"global_keyprefix": PREFIX, "priority_steps": list(range(10)), "sep": ":"}
app.conf.task_queues = [
    Queue("mail", topics, routing_key="mail.#") if PREFIX else Queue("mail", routing_key="mail.urgent"),
    Queue("mail:1", Exchange("mail:1"), routing_key="mail:1"),
    Queue("video", topics, routing_key="video.#"),
]
ROUTE = {"queue": "mail", "exchange": "topics" if PREFIX else "celery", "routing_key": "mail.urgent"}


@app.task(name="work", acks_late=True)
def work():
    server.rpush("started", 1)
    server.blpop("finish")


def expect(jobs, step):
    print(jobs, step, flush=True)
    sys.stdin.readline()


def main():
    for priority in (5, 9):
        work.apply_async(**ROUTE, priority=priority)
    expect(2, "tasks with a priority wait")

    work.apply_async(queue="mail:1")
    work.apply_async(queue="video", routing_key="video.long")
    work.apply_async(queue="mail", **({"routing_key": "mail.other"} if PREFIX else {}))
    expect(3, "other queues have tasks too")

    command = ["worker", "--pool=threads", "--concurrency=5", "--without-mingle", "--without-gossip"]
    worker = subprocess.Popen([sys.executable, "-m", "celery", "-A", "celery_steps", *command], stdout=sys.stderr)
    for _ in range(5):
        assert server.blpop("started", 60)
    expect(3, "tasks of three queues run")

    server.rpush("finish", *range(5))
    expect(0, "all tasks have finished")

    for _ in range(3):
        work.apply_async(**ROUTE, countdown=3000)
    expect(1, "tasks that are not due keep one worker")

    for _ in range(2):
        work.apply_async(**ROUTE, countdown=0.1)
        assert server.blpop("started", 60)
    worker.kill()
    worker.wait()
    expect(2, "a dead worker holds tasks that are due")


if __name__ == "__main__":
    main()
