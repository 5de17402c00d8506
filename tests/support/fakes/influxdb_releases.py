"""Fakes of the InfluxDB releases that are not packaged. Their statuses and messages follow each release's source."""

from __future__ import annotations

from aiohttp import web


class FakeInfluxdb2:
    """Stores the points from `oldest_ns` on, and refuses the others with `message`, in which `{}` is their number."""

    def __init__(self, oldest_ns: int, status: int, message: str) -> None:
        self.lines: set[str] = set()
        self.requests = 0
        self._oldest_ns, self._status, self._message = oldest_ns, status, message

    async def write(self, request: web.BaseRequest) -> web.Response:
        self.requests += 1
        lines = (await request.text()).splitlines()
        kept = [line for line in lines if int(line.split()[-1]) >= self._oldest_ns]
        self.lines.update(kept)
        if dropped := len(lines) - len(kept):
            return web.json_response({"message": self._message.format(dropped)}, status=self._status)
        return web.Response(status=204)


class FakeInfluxdb3:
    """Stores all lines of a write or none, and allows one type for each column. It reads no escapes."""

    def __init__(self) -> None:
        self.rows: set[tuple[str, str, str]] = set()
        self.requests = 0
        self.failure: str | None = None
        self._types: dict[tuple[str, str], str] = {}

    async def write(self, request: web.BaseRequest) -> web.Response:
        if request.path == "/ping":
            return web.json_response({"version": "3"})
        self.requests += 1
        lines, is_v1 = (await request.text()).splitlines(), request.path == "/write"
        if self.failure or not lines:
            text = self.failure or "incoming write was empty"
            return web.Response(status=400, text=text) if is_v1 else _invalid(text)
        if not (problem := self._store(lines)):
            return web.Response(status=204)
        if is_v1:
            details = {"error": "line protocol parsing error", "data": {"error_message": problem}}
            return web.json_response(details, status=400)
        return _invalid(f"line protocol parse failed: {problem}")

    def _store(self, lines: list[str]) -> str | None:
        types, rows = dict(self._types), set()
        for line in lines:
            series, fields, _ = line.split()
            table = series.split(",")[0]
            for name, value in (field.split("=") for field in fields.split(",")):
                kind = "string" if value[0] == '"' else "float"
                if name == "forbidden":
                    return "a rule that a later release adds"
                if (known := types.setdefault((table, name), kind)) != kind:
                    return (
                        f"invalid column type for column '{name}', expected iox::column_type::field::{known}, "
                        f"got iox::column_type::field::{kind}"
                    )
                rows.add((table, name, value))
        self._types = types
        self.rows |= rows
        return None


def _invalid(text: str) -> web.Response:
    return web.json_response({"code": "invalid", "message": f"write buffer error: {text}"}, status=400)
