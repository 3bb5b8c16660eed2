"""Seeded traffic of concurrent visitors. Each checks every response against its own model."""

import json
import os
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from random import Random

from run import SOURCE

from stacks import Stack, expect
from visitor import Visitor, photo_form

SEED = os.environ.get("CORELANE_SEED", "1")
VISITORS = 8
STEPS = 30
PRICES = {"coffee": 9, "mug": 12, "tea": 5}
PRICE_LIST = "".join(
    f"{product},{amount},{amount * price}\n" for product, price in PRICES.items() for amount in range(1, 1001)
).encode()


class Shopper(Visitor):
    """A visitor with the model of its session. Each public method is one step of the traffic."""

    def __init__(self, stack: Stack, number: int) -> None:
        super().__init__(stack)
        self.random = Random(f"{SEED}/{number}")
        self.cart: list[str] = []
        # Only these two log in, so that no two visitors write the same photo.
        self.user = {0: "ann", 1: "bob"}.get(number)

    def view_home(self) -> None:
        page = self.call("GET /", 200).decode()
        greeting = f"Hello, {self.user}." if self.user else "Log in"
        expect(f"the page has {greeting!r}", greeting in page, True)
        expect("the page has the visitor's cart", f"Cart: {', '.join(self.cart) or 'empty'}\n" in page, True)

    def add_product(self) -> None:
        product = self.random.choice(list(PRICES))
        self.submit("/cart", product=product)
        self.cart.append(product)

    def view_cart(self) -> None:
        expect("the cart", json.loads(self.call("GET /cart", 200)), {"products": self.cart})

    def empty_cart(self) -> None:
        self.call("DELETE /cart", 204)
        self.cart.clear()

    def load_prices(self) -> None:
        expect("the price list", self.call("GET /prices.csv", 200), PRICE_LIST)

    def load_script(self) -> None:
        expect("the script", self.call("GET /static/shop.js", 200), (SOURCE / "public/static/shop.js").read_bytes())

    def like(self) -> None:
        expect("the reply to a like", list(json.loads(self.call("POST /live/likes", 200))), ["likes"])

    def upload_photo(self) -> None:
        if self.user:
            photo = self.random.randbytes(self.random.randrange(1, 200_000))
            form = photo_form(photo)
            is_chunked = self.random.random() < 0.5
            self.upload(photo, [form[:100], form[100:]] if is_chunked else form)

    def miss_page(self) -> None:
        self.call("GET /missing", 404)

    def crash_django(self) -> None:
        self.call("GET /faults/exception", 500)

    def reconnect(self) -> None:
        self.vanish(reset=self.random.random() < 0.5)

    def head(self) -> None:
        self.call("HEAD /", 200)

    def get_no_content(self) -> None:
        self.call("GET /faults/no-content", 204)

    def crash_starlette(self) -> None:
        self.call("GET /live/faults/exception", 500)


Step = Callable[[Shopper], None]
ORDINARY: list[Step] = [
    Shopper.view_home,
    Shopper.add_product,
    Shopper.add_product,
    Shopper.view_cart,
    Shopper.empty_cart,
    Shopper.load_prices,
    Shopper.load_script,
    Shopper.like,
    Shopper.upload_photo,
    Shopper.miss_page,
    Shopper.crash_django,
    Shopper.reconnect,
]
# After each of these, the backend's connection is unfit for another request.
SPOILING: list[Step] = [Shopper.head, Shopper.get_no_content, Shopper.crash_starlette]


def send(stack: Stack, steps: Sequence[Step]) -> None:
    def visit(number: int) -> None:
        with Shopper(stack, number) as shopper:
            if shopper.user:
                shopper.log_in(shopper.user)
            shopper.view_home()

            for _ in range(STEPS):
                shopper.random.choice(steps)(shopper)
            shopper.view_cart()

    with ThreadPoolExecutor(VISITORS) as pool:
        list(pool.map(visit, range(VISITORS)))
