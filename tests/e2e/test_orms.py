"""The manual's examples for Django and SQLAlchemy, and its tests of projections, on SQLite and on PostgreSQL."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

import shoal.sync
from shoal import ANY_VERSION, NewEvent
from tests.e2e.test_manual import BLOCKS, PATIENCE_S, PYTHON, TITLED, activated
from tests.support.processes.shoald import running
from tests.support.servers.postgresql import PASSWORD, USER, shared_postgresql
from tests.support.waiting import equal_to, eventually_sync

pytestmark = pytest.mark.slow

DJANGO_SETTINGS = """
INSTALLED_APPS += ["shop"]
ALLOWED_HOSTS = ["testserver"]
DATABASES["default"] |= {database!r} | {{"ATOMIC_REQUESTS": True}}
"""
DJANGO_URLS = """
import shop.views
urlpatterns += [path("totals", shop.views.totals)]
"""
DJANGO_CONSUMER = """
import django.db, shoal.sync
from shop.models import Customer

def handle(event):
    {first_line}
    print("handled", event.version, Customer.objects.count(), flush=True)

with shoal.sync.connect() as store:
    with store.subscriptions.subscribe("stream", "visits", "counter", backoff_ms=[], max_retries=3) as consumer:
        consumer.run(handle)
"""


class Program:
    """A folder with the page's files for one ORM, each under the name in its first line."""

    def __init__(self, folder, orm, server):
        self.folder = folder
        self.server = server
        self.database = server and server.new_database()
        self.environ = activated() | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONDONTWRITEBYTECODE": "1"}
        self.files = []
        for block in BLOCKS:
            if block.page == "orms" and block.title.startswith(orm):
                file = folder / block.text.splitlines()[0].removeprefix("# ")
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_text(block.text)
                self.files.append(file)

    def edit(self, old, new):
        (file,) = [file for file in self.files if old in file.read_text()]
        file.write_text(file.read_text().replace(old, new))

    def run(self, *arguments, check=True):
        with self.started(*arguments) as process:
            printed, _ = process.communicate(timeout=PATIENCE_S)
        assert not (check and process.returncode), printed
        return printed

    @contextmanager
    def started(self, *arguments):
        with subprocess.Popen(
            [sys.executable, *arguments],
            cwd=self.folder,
            env=self.environ,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process:
            try:
                yield process
            finally:
                process.kill()

    def stored_cents(self):
        """Return the table's sum, without a call of `project`."""
        return json.loads(self.run(*self.python, self.summing))


class Django(Program):
    python = ("manage.py", "shell", "--no-imports", "-c")
    follower = ("manage.py", "follow")
    tests = ("manage.py", "test", "--noinput")
    passed = "\nOK\n"
    summing = "from shop.models import Customer; print(sum(each.cents for each in Customer.objects.all()))"

    def __init__(self, folder, server):
        super().__init__(folder, "django", server)
        (folder / "shop/__init__.py").touch()
        self.run("-m", "django", "startproject", "website", ".")
        database = {}
        if server:
            database = {"ENGINE": "django.db.backends.postgresql", "NAME": self.database, "USER": USER}
            database |= {"PASSWORD": PASSWORD, "HOST": "127.0.0.1", "PORT": server.port}
        for name, text in (("settings", DJANGO_SETTINGS.format(database=database)), ("urls", DJANGO_URLS)):
            with (folder / f"website/{name}.py").open("a") as file:
                file.write(text)

    def migrate(self):
        self.run("manage.py", "makemigrations", "shop")
        self.run("manage.py", "migrate", "shop")

    def totals(self):
        request = "from django.test import Client; print(Client().get('/totals').text)"
        return json.loads(self.run(*self.python, request))


class Sqlalchemy(Program):
    python = ("-c",)
    follower = ("follow.py",)
    tests = ("-m", "pytest", "-Werror")
    passed = "2 passed"
    summing = "from tables import *; print(sum(each.cents for each in Session().scalars(select(Customer))))"

    def __init__(self, folder, server):
        super().__init__(folder, "sqlalchemy", server)
        for variable in ("DATABASE_URL", "TEST_DATABASE_URL"):
            self.environ.pop(variable, None)
            if server:
                url = server.url(self.database if variable == "DATABASE_URL" else server.new_database())
                self.environ[variable] = url.replace("postgresql:", "postgresql+psycopg:")

    def migrate(self):
        self.run("-c", "from tables import *; Base.metadata.create_all(engine)")

    def totals(self):
        query = "import json, shoal.sync, tables; print(json.dumps(tables.totals(shoal.sync.connect())))"
        return json.loads(self.run("-c", query))


@pytest.fixture
def node(tmp_path):
    with running(tmp_path / "board", "node") as (node,):
        yield node


@pytest.fixture
def store(node):
    with shoal.sync.connect(node.url) as store:
        yield store


@pytest.fixture(params=[Django, Sqlalchemy])
def orm(request):
    return request.param


@pytest.fixture(params=["SQLite", "PostgreSQL"])
def server(request):
    return shared_postgresql() if request.param == "PostgreSQL" else None


@pytest.fixture
def program(orm, server, node, tmp_path):
    program = orm(tmp_path / "program", server)
    program.environ["SHOAL_URL"] = node.url
    program.migrate()
    return program


def append(store, stream, event_type, **data):
    store.streams.append(stream, ANY_VERSION, [NewEvent(event_type, data)])


def restart(server):
    server.process.send_signal(signal.SIGINT)
    server.process.wait()
    server.start()


def test_the_users_tests_pass_without_a_node_and_fail_if_apply_is_broken(program, node):
    node.kill()
    assert program.passed in program.run(*program.tests)
    program.edit("customer.cents += ", "customer.cents = ")
    program.edit('event_type == "erased"', 'event_type == "forgotten"')
    printed = program.run(*program.tests, check=False)
    assert "FAILED (failures=2)" in printed or "2 failed" in printed, printed


def test_the_users_tests_leave_the_programs_tables_alone(program, store):
    append(store, "order-1", "paid", customer="customer-1", cents=5)
    assert program.totals() == {"customer-1": ["", 5]}
    program.run(*program.tests)
    assert program.totals() == {"customer-1": ["", 5]}


def test_the_second_test_is_refused_without_discard_tables(program):
    program.edit(", discard_tables=True", "")
    assert "OtherHistory" in program.run(*program.tests, check=False)


def test_the_totals_outlast_an_erasure_and_the_next_revision(program, store):
    append(store, "customer-1", "registered", name="Ada")
    append(store, "order-1", "paid", customer="customer-1", cents=620)
    append(store, "order-2", "paid", customer="customer-2", cents=5)
    append(store, "customer-2", "registered", name="Bob")
    append(store, "order-3", "paid", customer="customer-1", cents=80)
    assert program.totals() == {"customer-1": ["Ada", 700], "customer-2": ["Bob", 5]}
    store.streams.delete("customer-1", hard=True)
    append(store, "erasures", "erased", person="customer-1")
    assert program.totals() == {"customer-1": ["", 700], "customer-2": ["Bob", 5]}
    program.edit("revision=1", "revision=2")
    program.edit('event.data["name"]', 'event.data["name"].upper()')
    assert program.totals() == {"customer-1": ["", 700], "customer-2": ["BOB", 5]}


def test_the_follower_outlasts_a_restart_of_the_database_and_ends_on_sigterm(program, store):
    with program.started(*program.follower) as follower:
        append(store, "order-1", "paid", customer="customer-1", cents=620)
        eventually_sync(program.stored_cents, equal_to(620))
        if program.server:
            restart(program.server)
        append(store, "order-2", "paid", customer="customer-1", cents=80)
        eventually_sync(program.stored_cents, equal_to(700))
        follower.terminate()
        printed, _ = follower.communicate(timeout=PATIENCE_S)
    assert follower.returncode == 0, printed


@pytest.mark.parametrize(("orm", "server"), [(Django, "SQLite")], indirect=True)
def test_dumpdata_has_the_rows_but_not_the_checkpoint(program, store):
    append(store, "order-1", "paid", customer="customer-1", cents=5)
    program.totals()
    program.run("manage.py", "migrate")
    dump = program.run("manage.py", "dumpdata")
    assert "customer-1" in dump
    assert "shoal" not in dump


@pytest.mark.parametrize(("orm", "server"), [(Django, "PostgreSQL")], indirect=True)
@pytest.mark.parametrize(("first_line", "parked"), [("django.db.close_old_connections()", 0), ("pass", 1)])
def test_a_django_consumer_outlasts_a_restart_only_if_it_closes_old_connections(
    program, store, first_line, parked
):
    with program.started(*program.python, DJANGO_CONSUMER.format(first_line=first_line)) as consumer:
        append(store, "visits", "visited")
        assert consumer.stdout.readline() == "handled 0 0\n"
        restart(program.server)
        append(store, "visits", "visited")
        stats = eventually_sync(lambda: store.subscriptions.stats("counter"), lambda stats: not stats.lag)
    assert stats.parked == parked


@pytest.mark.parametrize(
    ("removed", "outcome"),
    [("", "2 passed"), (", discard_tables=True", "OtherHistory")],
    ids=["with", "without"],
)
def test_tests_that_share_a_database_need_discard_tables(removed, outcome, tmp_path):
    (guide,) = [block for block in PYTHON if block.page == "projections" and '"orders"' in block.text]
    (tmp_path / "tables.py").write_text(guide.text.partition("\nwith shoal")[0])
    (tmp_path / "test_tables.py").write_text(TITLED["projection_test"].text.replace(removed, ""))
    environ = activated() | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest"]
    done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False)
    assert outcome in done.stdout
