"""A centre and its sites as real processes, on which a test runs the blocks of docs/operate/sites.md.

Only addresses and directories differ from a reader's machines, and nothing needs `sudo`.
"""

from __future__ import annotations

import asyncio
import shutil
import sys
from asyncio.subprocess import DEVNULL, PIPE, STDOUT
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import count
from pathlib import Path

import aiohttp

import shoal
from shoal import ANY_VERSION, EventFilter, NewEvent
from shoal.security.tokens import TokenFile
from shoal_host.local import service
from tests.e2e.test_manual import PATIENCE_S, TITLED, activated
from tests.support.fakes.breaking_link import Link
from tests.support.processes.shoald import Shoald, free_port
from tests.support.shown_output import assert_printed
from tests.support.waiting import equal_to, eventually

RESTART_S = 0.5


class Machine:
    """A node with the directories of a service and an admin token, and the shell of its operator."""

    def __init__(self, home: Path):
        self.home = home
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.local = {"sudo ": ""}
        """What to replace in a block."""
        self.node = None
        self._cards = count()

    def environ(self):
        return {}

    async def insert_new_card(self):
        """Kill the node, and leave an installed service that has no data and is not running."""
        await self.close()
        self.root = self.home / f"card-{next(self._cards)}"
        self.etc = self.root / "etc/shoal"
        self.data = self.root / "var/lib/shoal"
        await asyncio.to_thread(self._install)
        self.node = Shoald(self.data, self.port, {"SHOAL_DISCOVERY_DEVICE_PORT": "0", **self.environ()})

    def _install(self):
        shutil.copytree(Path(service.__file__).with_name("units"), self.root / "etc/systemd/system")
        self.etc.mkdir()
        self.token = TokenFile(self.data).add("admin", name=self.root.name)

    async def close(self):
        if self.node is not None:
            await self.node.close()

    def text(self, title, changes=None):
        text = TITLED[title].text
        for shown, real in (self.local | {"/etc/shoal": str(self.etc)} | (changes or {})).items():
            text = text.replace(shown, real)
        return text

    async def save(self, title, name, changes=None):
        await asyncio.to_thread((self.home / name).write_text, self.text(title, changes), "utf-8")

    async def spawn(self, *command, stdout=PIPE):
        environ = activated() | {"SHOAL_URL": self.url, "SHOAL_TOKEN": self.token}
        return await asyncio.create_subprocess_exec(
            *command, cwd=self.home, env=environ, stdin=DEVNULL, stdout=stdout, stderr=STDOUT
        )

    async def shell(self, script):
        """Run commands, which must succeed, and return their output."""
        process = await self.spawn("bash", "-ec", script)
        printed = (await asyncio.wait_for(process.communicate(), PATIENCE_S))[0].decode()
        assert process.returncode == 0, f"{script}\n{printed}"
        return printed

    async def follow(self, title, changes=None):
        """Run a block, which must print what the page shows, and return its output."""
        printed = await self.shell(self.text(title, changes))
        assert_printed(TITLED[title].expected_output, printed)
        return printed

    async def hand(self, name, other):
        await asyncio.to_thread(shutil.copy, self.home / name, other.home / name)

    def store(self):
        return shoal.connect(self.url, token=self.token)

    async def get(self, path):
        headers = {"Authorization": f"Bearer {self.token}"}
        async with aiohttp.ClientSession(headers=headers) as session, session.get(self.url + path) as reply:
            return await reply.json()

    async def data_of(self, pattern):
        async with self.store() as store:
            page = await store.streams.read_events(EventFilter(stream_pattern=pattern), 0, count=None)
        return [event.data for event in page.events]

    async def append(self, stream, data):
        async with self.store() as store:
            await store.streams.append(stream, ANY_VERSION, [NewEvent("noted", data)])

    async def findings(self):
        """Return the kinds of the findings about sites."""
        found = (await self.get("/v1/health")).get("findings", [])
        return sorted(each["kind"] for each in found if each["kind"].startswith("site-"))


class Centre(Machine):
    """It serves HTTPS, and keeps its secrets with its backups."""

    def environ(self):
        return {
            "SHOAL_HTTP_TLS": "auto",
            "SHOAL_BACKUP_DIR": str(self.home / "usb"),
            "SHOAL_BACKUP_KEY_FILE": str(self.etc / "backup-key"),
            "SHOAL_BACKUP_EVERY": "1s",
        }


class Site(Machine):
    """`sold` is the test's own record of the acknowledged sales, each of which has another amount."""

    def __init__(self, home: Path, link: Link, amounts):
        super().__init__(home)
        self.name = home.name
        self.link = link
        self.local |= {"centre.example:4589": link.address, "k1": self.name}
        self.sold = []
        self._amounts = amounts

    async def insert_new_card(self):
        await super().insert_new_card()
        await self.save("site_script", "site.sh")

    async def sell(self, number):
        for _ in range(number):
            await self.append("till", {"cents": (cents := next(self._amounts))})
            self.sold.append(cents)

    async def output(self):
        return (await self.get("/v1/outputs/central"))["status"]

    async def until_sent(self):
        await eventually(self.output, lambda status: (status["state"], status["lag"]) == ("running", 0))

    async def restore(self, backup):
        """Put a backup onto a new card, without a backup key."""
        await self.insert_new_card()
        await self.shell(f"shoal restore {backup} --service --root '{self.root}' --yes")
        await self.node.start()

    @asynccontextmanager
    async def copying(self):
        """Run the page's program, and start it again whenever it ends."""
        task = asyncio.create_task(self._keep_copying())
        try:
            yield
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    async def _keep_copying(self):
        with await asyncio.to_thread((self.home / "copier.log").open, "ab") as log:
            while True:
                process = await self.spawn(sys.executable, "-c", self.text("site_copier"), stdout=log)
                try:
                    await process.wait()
                finally:
                    with suppress(ProcessLookupError):
                        process.kill()
                    await process.wait()
                await asyncio.sleep(RESTART_S)


class Fleet(AsyncExitStack):
    """Ends all of its processes when it is closed."""

    def __init__(self, directory: Path):
        super().__init__()
        self._directory = directory
        self._amounts = count(101)
        self.centre = Centre(directory / "centre")
        (self.centre.home / "usb").mkdir(parents=True)
        (self.centre.home / "usb/shoal-archive").touch()

    async def start(self, machine):
        self.push_async_callback(machine.close)
        await machine.insert_new_card()
        await machine.node.start()

    async def add_site(self, name):
        """Follow "A new site"."""
        link = await self.enter_async_context(Link(lambda: self.centre.port))
        site = Site(self._directory / name, link, self._amounts)
        await asyncio.gather(self.start(site), self.centre.follow("site_tokens", {"k1": name}))
        await asyncio.to_thread(shutil.copy, self.centre.data / "https-ca.pem", site.home / "centre-ca.pem")
        for token in (f"{name}.token", f"{name}-down.token"):
            await self.centre.hand(token, site)
        await site.follow("site_setup")
        return site

    async def until_whole(self, site):
        """Wait until the site and the centre each have every sale once."""
        await site.until_sent()
        for machine, stream in ((site, "till"), (self.centre, f"{site.name}/till")):
            await eventually(lambda: amounts(machine, stream), equal_to(sorted(site.sold)))  # noqa: B023 - it is awaited here


async def amounts(machine, stream):
    return sorted(each["cents"] for each in await machine.data_of(stream))
