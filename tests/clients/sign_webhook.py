"""Prints the header lines with which Stripe's and Standard Webhooks' own libraries sign a body.

Usage: sign_webhook.py KEY BODY AGE_SECONDS
"""

import sys
from datetime import datetime, timedelta, timezone

from standardwebhooks import Webhook
from stripe import WebhookSignature


def main(key: str, body: str, age_seconds: int) -> None:
    signed_at = datetime.now(timezone.utc) - timedelta(seconds=age_seconds)
    seconds = int(signed_at.timestamp())

    stripe_tag = WebhookSignature._compute_signature(f"{seconds}.{body}", key)
    stripe_header = f"t={seconds},v1={stripe_tag}"
    WebhookSignature.verify_header(body, stripe_header, key)
    print(f"Stripe-Signature: {stripe_header}")

    print("webhook-id: msg_1")
    print(f"webhook-timestamp: {seconds}")
    print(f"webhook-signature: {Webhook(key).sign('msg_1', signed_at, body)}")


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
