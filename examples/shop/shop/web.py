"""The pages of the shop: Django, served by Gunicorn."""

import hashlib
import json
import secrets
from collections.abc import Iterator
from pathlib import Path

import redis
from django.conf import settings
from django.contrib.auth.decorators import login_required
from django.contrib.auth.views import LoginView
from django.core.cache import cache
from django.http import Http404, HttpRequest, HttpResponse, JsonResponse, StreamingHttpResponse
from django.shortcuts import redirect, render
from django.urls import path
from django.views.decorators.http import require_http_methods, require_POST, require_safe

PRICES = {"coffee": 9, "mug": 12, "tea": 5}
store = redis.Redis.from_url(settings.REDIS_URL, decode_responses=True)

# Stores at most one order for a cart, because a double click sends two checkouts at once.
place_order = store.register_script("""
if redis.call('SET', KEYS[1], 1, 'NX', 'EX', 3600) then
    return redis.call('RPUSH', KEYS[2], ARGV[1])
end
""")


def cart_products(request: HttpRequest) -> list[str]:
    """The products in the session's cart that are still for sale."""
    return [product for product in request.session.get("cart", []) if product in PRICES]


@require_safe
def home(request: HttpRequest) -> HttpResponse:
    context = {
        "prices": PRICES.items(),
        "cart": cart_products(request),
        "name": request.user.get_username(),
        "order_count": cache.get_or_set("order-count", lambda: store.llen("orders"), timeout=10),
    }
    return render(request, "home.html", context)


@require_http_methods(["GET", "POST", "DELETE"])
def cart(request: HttpRequest) -> HttpResponse:
    products = cart_products(request)
    if request.method == "GET":
        return JsonResponse({"products": products})
    if request.method == "DELETE":
        request.session["cart"] = []
        return HttpResponse(status=204)

    product = request.POST.get("product")
    if product not in PRICES:
        raise Http404("no such product")
    request.session["cart"] = [*products, product]
    request.session["cart_version"] = secrets.token_hex(16)
    return redirect("/")


@require_POST
@login_required
def checkout(request: HttpRequest) -> HttpResponse:
    products = cart_products(request)
    if not products:
        return redirect("/")

    total = sum(PRICES[product] for product in products)
    order = {"user": request.user.get_username(), "products": products, "total": total}
    version = request.session.get("cart_version", request.session.session_key)
    if place_order(keys=[f"ordered:{version}", "orders"], args=[json.dumps(order)]):
        store.publish("orders", ", ".join(products))

    request.session["cart"] = []
    return redirect("/")


@require_POST
@login_required
def photo(request: HttpRequest) -> HttpResponse:
    upload = request.FILES.get("photo")
    if upload is None:
        return HttpResponse("The form has no photo.", status=400)

    content = upload.read()
    replace_file(settings.STATE / "photos" / str(request.user.pk), content)
    return JsonResponse({"bytes": len(content), "sha256": hashlib.sha256(content).hexdigest()})


def replace_file(file: Path, content: bytes) -> None:
    """Keeps the previous file if the write fails, for example on a full disk."""
    temporary = file.with_suffix(f".{secrets.token_hex(8)}")
    try:
        temporary.write_bytes(content)
        temporary.replace(file)
    finally:
        temporary.unlink(missing_ok=True)


@require_safe
def price_list(request: HttpRequest) -> StreamingHttpResponse:
    """Streams a CSV file, so the response has no Content-Length."""

    def rows() -> Iterator[str]:
        for product, price in PRICES.items():
            yield "".join(f"{product},{amount},{amount * price}\n" for amount in range(1, 1001))

    return StreamingHttpResponse(rows(), content_type="text/csv")


urlpatterns = [
    path("", home),
    path("login", LoginView.as_view(template_name="login.html")),
    path("cart", cart),
    path("checkout", checkout),
    path("photo", photo),
    path("prices.csv", price_list),
]
