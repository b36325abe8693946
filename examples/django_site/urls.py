from django.core.cache import cache
from django.http import JsonResponse
from django.urls import path


def visit(request):
    # Only a POST starts a session, so crawlers store none.
    if request.method == "POST" or "visits" in request.session:
        request.session["visits"] = request.session.get("visits", 0) + 1
    cache.add("visits", 0, timeout=None)
    return JsonResponse({"yours": request.session.get("visits"), "total": cache.incr("visits")})


urlpatterns = [path("", visit)]
