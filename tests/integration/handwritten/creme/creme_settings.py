"""Install as /etc/creme/creme_settings.py. The secrets come from /etc/creme/environment."""

import os
import sys
import sysconfig

from creme.settings import *

# Creme needs the first five. Its settings.py lists further apps.
INSTALLED_CREME_APPS = [
    "creme.creme_core",
    "creme.creme_config",
    "creme.custom_entities",
    "creme.documents",
    "creme.persons",
    "creme.products",
    "creme.opportunities",
]
INSTALLED_APPS = INSTALLED_DJANGO_APPS + INSTALLED_CREME_APPS
LANGUAGE_CODE = "en"
TIME_ZONE = "UTC"
SITE_DOMAIN = "http://10.0.0.101"
ALLOWED_HOSTS = ["10.0.0.101", "127.0.0.1"]

# Database: through this node's PgBouncer. Set PGHOST and PGPORT to bypass it for a migration.
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "crm",
        "USER": "crm",
        "HOST": os.environ.get("PGHOST", "127.0.0.1"),
        "PORT": os.environ.get("PGPORT", "6432"),
        "DISABLE_SERVER_SIDE_CURSORS": True,
        "CONN_MAX_AGE": 600,
        "CONN_HEALTH_CHECKS": True,
    }
}

# Sessions: Django keeps them in the database, and signs them with this key on every node.
SECRET_KEY = os.environ["CREME_SECRET_KEY"]

# Files: uploads are replicated. Each node generates its own scripts and pictures.
MEDIA_ROOT = "/srv/files/upload"
STATIC_ROOT = f"{sys.prefix}/static"
GENERATED_MEDIA_NAMES_FILE = f"{sysconfig.get_path('purelib')}/_generated_media_names.py"

# Jobs: they are stored in the database. Redis only tells the job manager about new ones.
JOBMANAGER_BROKER = (
    f"redis://:{os.environ['CREME_QUEUE_PASSWORD']}@10.0.0.102:6379/0"
    "?socket_connect_timeout=2&health_check_interval=1"
)
