from django.db import models


class Upload(models.Model):
    file = models.FileField()
    lines = models.IntegerField(default=0)


def summary():
    lines = Upload.objects.aggregate(total=models.Sum("lines"))["total"] or 0
    return f"uploads: {Upload.objects.count()}, lines: {lines}"
