from pathlib import Path

SECRET_KEY = "this example signs nothing"
ALLOWED_HOSTS = ["web"]
INSTALLED_APPS = ["shop"]
ROOT_URLCONF = "shop.views"
TIME_ZONE = "UTC"
MEDIA_ROOT = "/uploads"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": "db",
        "NAME": "postgres",
        "USER": "postgres",
        "PASSWORD": Path("/run/secrets/password").read_text(),
        "CONN_MAX_AGE": 60,
    }
}
