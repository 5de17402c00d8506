"""Posts a notification as JSON."""

from __future__ import annotations

import ssl

import aiohttp
import msgspec

from shoal.alarms.attempt import Attempt, NotDelivered
from shoal.alarms.targets import Webhook
from shoal.alarms.views import Notification
from shoal.types import JSON


async def post(target: Webhook, notification: Notification, attempt: Attempt, tls: ssl.SSLContext) -> None:
    """Succeeds with a status of 2xx. The body of the answer is not read. Raises NotDelivered, OSError, ClientError."""
    headers = {"Content-Type": JSON, "Idempotency-Key": notification.id, "User-Agent": "shoal"}
    body, timeout = msgspec.json.encode(notification), aiohttp.ClientTimeout(total=attempt.left_s())
    try:
        async with (
            aiohttp.ClientSession(timeout=timeout, auto_decompress=False) as session,
            session.post(target.url, data=body, headers=headers, ssl=tls, allow_redirects=False) as answer,
        ):
            status = answer.status
    except aiohttp.ClientConnectorCertificateError as error:
        raise error.certificate_error from None
    except aiohttp.ClientConnectorError as error:
        raise error.os_error from None
    if status // 100 == 3:
        raise NotDelivered(f"the server answered {status}, and redirects are not followed: use the final URL")
    if status // 100 != 2:
        raise NotDelivered(f"the server answered {status}")
