"""Serves the files of the web page. They contain no data, so they need no token."""

from __future__ import annotations

import asyncio
import re
import zlib
from base64 import b64encode
from hashlib import sha256
from pathlib import Path
from typing import Final

from aiohttp import web

from shoal.errors import NotFound, ShoalError
from shoal.http.protocol.budget import Share
from shoal.http.protocol.context import Context
from shoal.http.protocol.problems import MethodNotAllowed

FILES: Final = Path(__file__).parent / "static"
_PATH: Final = re.compile(r"/|/page/(charts/|views/)?[a-z-]{1,40}\.(js|css|svg)")

_MEDIA: Final = {".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
_POLICY: Final = (
    "default-src 'none'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; script-src 'self'"
)
_HEADERS: Final = {
    "Cache-Control": "no-cache",  # browsers revalidate, and so get the new files after an update
    "Referrer-Policy": "no-referrer",
    "Vary": "Accept-Encoding",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}


def _digest_of_files() -> str:
    return sha256(b"".join(file.read_bytes() for file in sorted(FILES.rglob("*.*")))).hexdigest()[:16]


def _document(digest: str, *, needs_token: bool) -> tuple[bytes, str]:
    """Return the page's document, and the hash that allows its one inline script."""
    # This script recovers when the request for another has failed, so it must not need a request itself.
    script = (FILES / "recovery.js").read_text("utf-8") + "watchFirstFiles();"
    # The page learns that it needs a token from its document, so that its first request does not fail.
    body = f'<body data-digest="{digest}"{" data-needs-token" if needs_token else ""}>'
    html = (FILES / "index.html").read_text("utf-8").replace("<body>", body)
    html = html.replace('<script type="module"></script>', f'<script type="module">{script}</script>')
    return html.encode(), f"'sha256-{b64encode(sha256(script.encode()).digest()).decode()}'"


def _accepts_gzip(request: web.BaseRequest) -> bool:
    codings = request.headers.get("Accept-Encoding", "").lower().replace(" ", "").split(",")
    return any(re.fullmatch(r"gzip(;q=(1|0\.0*[1-9]).*)?", coding) for coding in codings)


class PageFiles:
    """Serves the page at `/`, and its scripts and style sheets below `/page`."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._digest = ""

    def matches(self, path: str) -> bool:
        """Whether the path has the form of a file of the page."""
        return _PATH.fullmatch(path) is not None

    async def handle(self, request: web.BaseRequest, path: str, _query: str, _share: Share) -> web.Response:
        """Respond with the file for a path that matches. Raises Forbidden, MethodNotAllowed, NotFound."""
        is_open = await self._context.authenticator.allows_anyone()
        if is_open:
            # Without tokens, another site could pass as this page by pointing its own name at the node (DNS rebinding),
            # so unknown host names are refused. The origin is not checked, so that other sites can link to the page.
            self._context.browsers.check_host(request)
        if request.method not in {"GET", "HEAD"}:
            raise MethodNotAllowed(["GET", "HEAD"])
        self._digest = self._digest or await asyncio.to_thread(_digest_of_files)
        file = FILES / ("index.html" if path == "/" else path.removeprefix("/page/"))
        policy = _POLICY
        if path == "/":
            content, script_hash = await asyncio.to_thread(_document, self._digest, needs_token=not is_open)
            policy += f" {script_hash}"
        else:
            try:
                content = await asyncio.to_thread(file.read_bytes)
            except FileNotFoundError as error:
                raise NotFound(f"the web page has no file {path}") from error
        compressed = _accepts_gzip(request)
        etag = sha256(content).hexdigest()[:16] + ("-gzip" if compressed else "")
        # The digest covers all files. If it changes, a page that was loaded before an update notices that it would mix
        # the scripts of two releases.
        headers = _HEADERS | {
            "ETag": f'"{etag}"',
            "Shoal-Page-Digest": self._digest,
            "Content-Security-Policy": policy,
        }
        if any(known.value == etag for known in request.if_none_match or ()):
            return web.Response(status=304, headers=headers)
        if compressed:
            content = await asyncio.to_thread(zlib.compress, content, 6, wbits=31)  # 31 means gzip's format
            headers["Content-Encoding"] = "gzip"
        return web.Response(body=content, content_type=_MEDIA[file.suffix], charset="utf-8", headers=headers)

    def error_response(self, path: str, error: ShoalError) -> None:
        """Leave errors to the server, which sends its usual problem document."""
