from celery import Celery
from django.apps import apps

app = Celery(broker="redis://redis")


@app.task
def count_lines(key):
    upload = apps.get_model("shop", "Upload").objects.get(pk=key)
    with upload.file.open() as file:
        upload.lines = sum(1 for _ in file)
    upload.save()
