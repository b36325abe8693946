import os
import sys

SECRET_KEY = os.environ["SECRET_KEY"]
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
ROOT_URLCONF = "urls"
MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware"]

location = "memory" if sys.argv[1:2] == ["test"] else os.environ.get("CACHE_LOCATION", "local:data")
CACHES = {
    "default": {"BACKEND": "zmqraft.contrib.django.RaftCache", "LOCATION": location},
    "sessions": {"BACKEND": "zmqraft.contrib.django.RaftCache", "LOCATION": location, "KEY_PREFIX": "sessions"},
}
SESSION_ENGINE = "zmqraft.contrib.django"
SESSION_CACHE_ALIAS = "sessions"
