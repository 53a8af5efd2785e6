from django.http import HttpResponse
from django.urls import path

from .models import Upload, summary
from .tasks import count_lines


def home(request):
    if request.method != "POST":
        return HttpResponse(f"Hello! {summary()}\n")
    upload = Upload.objects.create(file=request.FILES["file"])
    count_lines.delay(upload.pk)
    return HttpResponse(f"/uploads/{upload.file.name}\n")


urlpatterns = [path("", home)]
