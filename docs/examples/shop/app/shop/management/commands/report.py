from django.core.management import BaseCommand

from shop.models import summary


class Command(BaseCommand):
    def handle(self, **options):
        return summary()
