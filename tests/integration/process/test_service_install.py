"""Tests for `shoal service`, using a temporary root directory and never the machine's real systemd.

The service never listens on the LAN without a token, and a repeat makes no second token.
"""

from __future__ import annotations

import hashlib
import os
import re
import shlex
import shutil
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import shoal.sync
from shoal.errors import Unauthorized
from shoal.security.tokens import TokenFile, find
from shoal_host.commands.boards import service as command
from shoal_host.local import service, service_python
from shoal_host.local.service import AGENT, NODE, System
from tests.support.fixtures.cli import run
from tests.support.processes.shoald import clean_environ, free_port
from tests.support.waiting import eventually_sync

ROOT = Path(__file__).parents[3]
EXAMPLE = ROOT / "device/examples/ds18b20"
UNITS, DATA, SETTINGS = "etc/systemd/system", "var/lib/shoal", "etc/shoal/shoald.env"
needs_systemd = pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="install systemd")


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    # Skip the check that would refuse to run the service from a checkout in a home directory.
    monkeypatch.setattr(command, "require_usable", lambda _: None)
    (tmp_path / "root").mkdir()
    return tmp_path / "root"


@pytest.fixture
def calls(root: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Installs fake systemd programs, with `root` as the system's root. Returns the file that logs their calls."""
    (tmp_path / "bin").mkdir()
    for name in ("systemctl", "systemd-sysusers"):
        fake = tmp_path / "bin" / name
        fake.write_text(
            f'#!/bin/sh\necho "$*" >>{tmp_path}/calls\n[ "$1" != "$FAILING" ] || {{ echo Job failed. >&2; exit 1; }}\n'
        )
        fake.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setattr(command, "system_at", lambda *_, **__: System(root, running=True))
    monkeypatch.setattr(service, "DEFAULT_LISTEN", f"127.0.0.1:{free_port()}")
    return tmp_path / "calls"


def succeed(root: Path, *arguments: str) -> str:
    result = run("service", *arguments, "--root", str(root))
    assert result.exit_code == 0, result.output
    return result.stdout


def tokens_in(text: str) -> list[str]:
    return re.findall(r"shoal_[0-9a-f]{64}", text)


def contents(root: Path) -> dict[Path, bytes | None]:
    for shadow in root.glob("etc/*shadow*"):
        shadow.chmod(0o600)  # systemd-sysusers lets only root read them
    return {path: path.read_bytes() if path.is_file() else None for path in root.rglob("*")}


def put(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


@pytest.mark.root
@needs_systemd
def test_an_installation_has_a_user_tokens_and_enabled_units_whatever_the_umask(root: Path) -> None:
    umask = os.umask(0o077)
    try:
        (admin,) = tokens_in(succeed(root, "install"))
    finally:
        os.umask(umask)
    (agent,) = tokens_in((root / "etc/shoal/agent.env").read_text())
    kept = TokenFile(root / DATA).tokens()
    rights = [(token.role, token.name) for token in (find(kept, admin), find(kept, agent))]
    assert rights == [("admin", "admin"), ("admin", "board agent")]
    assert not [path for path, content in contents(root).items() if admin.encode() in (content or b"")]
    assert (root / SETTINGS).read_text() == "SHOAL_LISTEN=0.0.0.0:4589\nSHOAL_HTTP_TLS=auto\n"
    modes = {DATA: 0o700, "etc/shoal": 0o755, "etc/shoal/agent.env": 0o600, f"{UNITS}/{NODE}": 0o644}
    modes |= {
        "etc/shoal/https-ca.pem": 0o644,
        f"{DATA}/https-authority.json": 0o600,
        f"{DATA}/https.pem": 0o600,
    }
    assert {name: (root / name).stat().st_mode & 0o777 for name in modes} == modes
    assert {link.name for link in (root / UNITS / "multi-user.target.wants").iterdir()} == {NODE, AGENT}
    (uid,) = re.findall(r"(?m)^shoal:x:(\d+):.*nologin$", (root / "etc/passwd").read_text())
    owners = {path.stat().st_uid for path in (root / DATA, *(root / DATA).iterdir())}
    assert owners == {os.geteuid() or int(uid)}

    succeed(root, "uninstall")
    assert not list((root / UNITS).rglob("*.service"))


@needs_systemd
def test_systemd_understands_the_units_and_finds_the_agent_confined(root, tmp_path, monkeypatch) -> None:
    programs = tmp_path / "my programs (100%)"
    programs.symlink_to(Path(sys.executable).parent)
    installation = service_python.Installation(programs / "python", programs / "shoald")
    monkeypatch.setattr(command, "this_installation", lambda: installation)
    succeed(root, "install")
    example = (
        (EXAMPLE / "ds18b20.service").read_text().replace("/opt/shoal/bin/python", f'"{sys.executable}"')
    )
    put(root / UNITS / "ds18b20.service", example)
    for arguments in (
        ("verify", "--man=no", *(root / UNITS).glob("*.service")),
        ("security", "--offline=yes", "--threshold=25", root / UNITS / AGENT),
    ):
        ran = subprocess.run(("systemd-analyze", *arguments), capture_output=True, check=False, text=True)
        assert ran.returncode == 0, ran.stdout + ran.stderr
        # For some mistakes, systemd warns but exits with 0.
        assert not re.search("shoal|ds18b20", ran.stderr)


def test_the_services_are_started_and_stopped_and_the_address_is_printed(root: Path, calls: Path) -> None:
    assert f"http://{service.DEFAULT_LISTEN}" in succeed(root, "install")
    succeed(root, "uninstall")
    assert calls.read_text().splitlines()[1:] == [
        f"enable {NODE} {AGENT}",
        "daemon-reload",
        f"restart {NODE} {AGENT}",
        f"stop {AGENT} {NODE}",
        f"disable {AGENT} {NODE}",
        "daemon-reload",
    ]


def test_a_node_on_all_interfaces_is_announced_by_its_address_and_name(root: Path, calls: Path, monkeypatch):
    monkeypatch.setattr(service, "require_free", lambda _: None)
    monkeypatch.setattr("shoal.peers.addresses.interface_addresses", lambda: ["127.0.0.1", "192.0.2.7"])
    monkeypatch.setattr(socket, "gethostname", lambda: "barn.lan")
    printed = succeed(root, "install", "--listen", "0.0.0.0:4600")
    assert "https://192.0.2.7:4600 or https://barn.local:4600" in printed
    assert "SHOAL_URL=http://127.0.0.1:4600" in (root / UNITS / AGENT).read_text()


def test_a_repeat_changes_nothing_even_after_an_uninstallation(root: Path, calls: Path) -> None:
    succeed(root, "install")
    put(root / SETTINGS, f"# mine\nSHOAL_LISTEN = '127.0.0.1:{free_port()}'\n")
    succeed(root, "install")
    put(root / DATA / "events", "kept")
    before = contents(root)
    assert not tokens_in(succeed(root, "install"))
    succeed(root, "uninstall")
    assert {path.name for path in before.keys() - contents(root).keys()} == {NODE, AGENT}
    assert "not installed" in succeed(root, "uninstall")
    assert "An admin token exists already" in succeed(root, "install")
    assert contents(root) == before
    assert (root / SETTINGS).read_text().startswith("# mine\nSHOAL_LISTEN = '")
    assert len(TokenFile(root / DATA).tokens()) == 2


def test_a_dry_run_shows_the_steps_and_takes_none(root: Path, calls: Path) -> None:
    for action in ("install", "uninstall"):
        before = contents(root.parent)
        planned = re.findall(r"(?m)^would (.*)", succeed(root, action, "--dry-run"))
        assert contents(root.parent) == before
        assert len(planned) >= 5
        assert [line for line in succeed(root, action).splitlines() if line in planned] == planned


@pytest.mark.parametrize("taken", range(1, 10))
def test_an_interrupted_installation_has_no_address_without_a_token_and_can_be_completed(
    root: Path, calls: Path, taken: int, capsys: pytest.CaptureFixture[str]
) -> None:
    plan = service.plan_install(System(root, running=True), service_python.this_installation(), None)
    for step in plan.steps[:taken]:
        step.apply()
    assert TokenFile(root / DATA).tokens() or not (root / SETTINGS).exists()
    assert len(tokens_in(capsys.readouterr().out + succeed(root, "install"))) == 1
    assert [token.name for token in TokenFile(root / DATA).tokens()] == ["admin", "board agent"]
    assert "SHOAL_HTTP_TLS=auto" in (root / SETTINGS).read_text()


@pytest.mark.parametrize(
    ("earlier", "setting", "gets_https"),
    [
        ("etc/shoal/other", "SHOAL_STORE=farm", True),
        ("etc/shoal/other", "SHOAL_HTTP_TLS=certificate", False),
        ("etc/shoal/other", "SHOAL_TLS_DIR=/etc/shoal/tls", False),
        ("etc/shoal/agent.env", "", False),
        (f"{DATA}/journal/segment", "", False),
    ],
    ids=["prepared settings", "declined", "own certificate", "uninstalled", "has run"],
)
def test_only_a_new_installation_gets_a_certificate(root: Path, calls: Path, earlier, setting, gets_https):
    put(root / earlier, "")
    put(root / SETTINGS, settings := f"SHOAL_LISTEN={service.DEFAULT_LISTEN}\n{setting}\n")
    succeed(root, "install")
    assert (root / SETTINGS).read_text() == settings + "SHOAL_HTTP_TLS=auto\n" * gets_https
    assert (root / "etc/shoal/https-ca.pem").exists() is gets_https


def test_a_failed_start_is_reported_and_the_token_is_not_lost(root: Path, calls: Path, monkeypatch) -> None:
    monkeypatch.setenv("FAILING", "restart")
    result = run("service", "install", "--root", str(root))
    assert (result.exit_code, len(tokens_in(result.stdout))) == (1, 1)
    assert re.search("Job failed.*journalctl", result.stderr)
    assert "is running" not in result.stdout
    put(log := root.parent / "bin/journalctl", "#!/bin/sh\necho 'shoald: cannot listen'; echo stopped\n")
    log.chmod(0o755)
    assert "shoald: cannot listen" in run("service", "install", "--root", str(root)).stderr


def test_the_revoked_token_of_the_agent_is_replaced_and_its_settings_are_kept(
    root: Path, calls: Path
) -> None:
    succeed(root, "install")
    tokens, file = TokenFile(root / DATA), root / "etc/shoal/agent.env"
    tokens.remove(tokens.tokens()[1].id)
    put(file, f"{file.read_text()}SHOAL_STORE=other")
    succeed(root, "install")
    (text,) = tokens_in(file.read_text())
    assert find(tokens.tokens(), text)
    assert "SHOAL_STORE=other\n" in file.read_text()


def test_the_token_of_the_agent_does_not_replace_a_revoked_admin_token(root: Path, calls: Path) -> None:
    succeed(root, "install")
    tokens = TokenFile(root / DATA)
    tokens.remove(tokens.tokens()[0].id)
    assert len(tokens_in(succeed(root, "install"))) == 1


def test_a_manual_installation_keeps_its_data_directory_token_and_https(root: Path, calls: Path) -> None:
    put(root / UNITS / NODE, f"# another comment\n{(ROOT / 'host_tools/deploy' / NODE).read_text()}")
    put(root / SETTINGS, 'SHOAL_DATA_DIR="/mnt/usb"\nSHOAL_TLS_DIR=/etc/shoal/tls\nSHOAL_STORE=farm\n')
    TokenFile(root / "mnt/usb").add("admin")
    port = free_port()
    assert not tokens_in(succeed(root, "install", "--listen", f"127.0.0.1:{port}"))
    assert (len(TokenFile(root / "mnt/usb").tokens()), (root / DATA).exists()) == (2, False)
    client = f"SHOAL_URL=http://127.0.0.1:{port} SHOAL_STORE=farm SHOAL_CA_FILE=/etc/shoal/tls/ca.pem"
    assert f"\nEnvironment={client}\n" in (root / UNITS / AGENT).read_text()


def refusal(root: Path, *arguments: str) -> str:
    before = contents(root.parent)
    result = run("service", *arguments, "--root", str(root))
    assert result.exit_code in {2, 3}
    assert contents(root.parent) == before
    return result.stderr


@pytest.mark.parametrize(
    ("file", "text", "message"),
    [
        (f"{UNITS}/{NODE}", "[Service]\nExecStart=/srv/shoald\n", "changed by hand"),
        (f"{UNITS}/{NODE}.d/override.conf", "[Service]\nEnvironment=SHOAL_DATA_DIR=/srv\n", "overrides"),
        (SETTINGS, "SHOAL_MODE=crowd\n", "shoald.env"),
        (SETTINGS, "SHOAL_DATA_DIR=/mnt/usb\nSHOAL_LISTEN={}\n", "mount or create it"),
        (f"{DATA}/tokens.json", "damaged", "repair or remove it"),
    ],
)
def test_a_conflict_is_refused_before_any_change(root: Path, calls: Path, file: str, text: str, message: str):
    put(root / file, text.format(service.DEFAULT_LISTEN))
    assert message in refusal(root, "install")


def test_a_masked_unit_stays_masked_and_a_foreign_unit_is_not_removed(root: Path, calls: Path) -> None:
    put(root / UNITS / AGENT, "[Service]\nExecStart=/srv/agent\n")
    (root / UNITS / NODE).symlink_to(os.devnull)
    assert "systemctl unmask" in refusal(root, "install")
    assert "changed by hand" in refusal(root, "uninstall")


@pytest.mark.parametrize("listen", ["", "4589", "127.0.0.1:0", "127.0.0.1:4600\nSHOAL_STORE=x"])
def test_a_wrong_address_is_refused(root: Path, calls: Path, listen: str) -> None:
    assert "HOST:PORT" in refusal(root, "install", "--listen", listen)


def test_a_taken_port_is_refused_unless_the_service_itself_has_it(
    root: Path, calls: Path, monkeypatch
) -> None:
    succeed(root, "install")
    monkeypatch.setattr(service, "in_use", lambda _: True)
    with socket.create_server(("127.0.0.1", 0)) as other:
        listen = f"127.0.0.1:{other.getsockname()[1]}"
        assert "is taken" in refusal(root, "install", "--listen", listen)
        put(root / SETTINGS, f"SHOAL_LISTEN={listen}\n")
        succeed(root, "install", "--listen", listen)
        monkeypatch.setattr(service, "in_use", lambda _: False)
        assert "is taken" in refusal(root, "install")


def test_an_unusable_environment_is_refused(root: Path, calls: Path, monkeypatch) -> None:
    monkeypatch.setattr(command, "require_usable", service_python.require_usable)
    monkeypatch.setattr(service_python, "_HIDDEN", (sys.prefix,))
    assert "venv /opt/shoal" in refusal(root, "install")


@contextmanager
def started(root: Path, unit: str) -> Iterator[subprocess.Popen[str]]:
    """Run a systemd unit's `ExecStart` command, with the paths in its environment moved under `root`."""
    environ = clean_environ()
    for words in re.findall(r"(?m)^Environment=(.*)", unit):
        environ |= dict(word.replace("=/", f"={root}/").split("=", 1) for word in shlex.split(words))
    for file in re.findall(r"(?m)^EnvironmentFile=-?/(.*)", unit):
        environ |= dict(line.split("=", 1) for line in (root / file).read_text().splitlines())
    (line,) = re.findall(r"(?m)^ExecStart=(.*)", unit)
    with subprocess.Popen(shlex.split(line), env=environ, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.slow
@needs_systemd
def test_the_commands_of_the_units_record_the_board_and_a_sensor(root: Path) -> None:
    listen = f"127.0.0.1:{free_port()}"
    (admin,) = tokens_in(succeed(root, "install", "--listen", listen))
    token = TokenFile(root / DATA).add("append", streams=["ds18b20-*"])
    put(root / "etc/shoal/ds18b20.env", f"SHOAL_TOKEN={token}\nSHOAL_URL=http://{listen}\n")
    put(root / "main.py", (EXAMPLE / "main.py").read_text().replace("/sys/bus/w1/devices", f"{root}/w1"))
    put(root / "w1/28-0a/w1_slave", "")
    put(
        root / "w1/28-0b/w1_slave",
        "58 01 4b 46 7f ff 08 10 aa : crc=aa YES\n58 01 4b 46 7f ff 08 10 aa t=21500\n",
    )
    example = (
        (EXAMPLE / "ds18b20.service").read_text().replace("/opt/shoal/bin/python", f'"{sys.executable}"')
    )
    with ExitStack() as stack:
        node = stack.enter_context(started(root, (root / UNITS / NODE).read_text()))
        assert "shoald ready" in node.stdout.readline()
        stack.enter_context(started(root, (root / UNITS / AGENT).read_text()))
        sensor = stack.enter_context(started(root, example.replace("/usr/local/lib/ds18b20", str(root))))
        assert "ds18b20-0a: a reading is missing" in sensor.stdout.readline()
        with shoal.sync.connect(f"http://{listen}") as stranger, pytest.raises(Unauthorized):
            stranger.streams.read("ds18b20-0b")
        store = stack.enter_context(shoal.sync.connect(f"http://{listen}", token=admin))
        for stream_id in ("ds18b20-0b", f"board-{socket.gethostname()}"):
            eventually_sync(lambda stream_id=stream_id: store.streams.exists(stream_id))
        assert store.streams.read("ds18b20-0b")[0].data == {"celsius": 21.5}
        eventually_sync(store.retention.list)  # Wait for the agent to set its retention policy.


@pytest.mark.slow
def test_the_printed_fingerprint_and_file_fit_the_certificate_that_is_served(root: Path, calls, monkeypatch):
    monkeypatch.setattr(service, "is_loopback", lambda _: False)
    printed = succeed(root, "install")
    host, port = service.DEFAULT_LISTEN.split(":")
    with started(root, (root / UNITS / NODE).read_text()) as node:
        assert f"https://{host}:{port}" in node.stdout.readline()
        ca_file = re.search(r"a copy of (.*), which is not secret", printed)[1]
        served = ssl.get_server_certificate((host, int(port)), ca_certs=ca_file)
    assert f"  {hashlib.sha256(ssl.PEM_cert_to_DER_cert(served)).hexdigest()}\n" in printed
    assert "PRIVATE" not in Path(ca_file).read_text()


def directives(root: Path, name: str) -> list[str]:
    """The values of a directive, without those for the usual data directory."""
    return re.findall(rf"(?m)^{name}=(?!-?/var/lib/shoal$)(.*)", (root / UNITS / NODE).read_text())


def test_the_data_directory_may_be_a_link_once_its_disk_is_there(root: Path, calls: Path) -> None:
    (root / DATA).parent.mkdir(parents=True)
    (root / DATA).symlink_to("../../mnt/disk")
    assert "mount or create it" in refusal(root, "install")
    (root / "mnt/disk").mkdir(parents=True)
    assert f"give the user shoal the empty directory {root}/mnt/disk" in succeed(root, "install")
    assert (directives(root, "RequiresMountsFor"), directives(root, "StateDirectory")) == (
        ['"/mnt/disk"'],
        [],
    )


def test_a_copy_of_the_unit_of_an_earlier_release_is_replaced(root: Path, calls: Path) -> None:
    unit = re.sub(
        r"(?m)^(?!Environment).*=.*/var/lib.*\n", "", (ROOT / "host_tools/deploy" / NODE).read_text()
    )
    former = "[Service]\nStateDirectory=shoal\nStateDirectoryMode=0700\nWorkingDirectory=/var/lib/shoal"
    put(root / UNITS / NODE, unit.replace("[Service]", former))
    succeed(root, "install")
    assert not directives(root, "StateDirectory")


def test_a_repeat_grants_the_archives_and_stores_that_were_added(root: Path, calls: Path) -> None:
    succeed(root, "install")
    assert not directives(root, "ReadWritePaths")
    put(root / f"{UNITS}/{NODE}.d/override.conf", '[Service]\nEnvironment="SHOAL_ARCHIVES=usb=/mnt/a b"\n')
    succeed(root, "install")
    assert directives(root, "ReadWritePaths") == ['"-/mnt/a b"']
    (root / f"{UNITS}/{NODE}.d/override.conf").unlink()
    put(root / SETTINGS, f"{(root / SETTINGS).read_text()}SHOAL_CONFIG=/etc/shoal/shoald.toml\n")
    toml = 'archives = ["usb=/mnt/x/../usb", "own=old"]\n[[stores]]\nname = "farm"\ndata_dir = "/srv/farm"\n'
    put(root / "etc/shoal/shoald.toml", toml)
    succeed(root, "install")
    assert directives(root, "ReadWritePaths") == ['"-/mnt/usb"', '"-/srv/farm"']
    assert directives(root, "RequiresMountsFor") == ['"/srv/farm"']
    assert (directives(root, "ProtectHome"), directives(root, "BindPaths")) == (["yes"], [])


@needs_systemd
def test_systemd_reads_awkward_paths_as_they_are_meant(root: Path) -> None:
    paths = ("/mnt/100%h full", '/run/user/1000/a:b "c" \\d')
    put(root / SETTINGS, f"SHOAL_ARCHIVES='usb={paths[0]},home={paths[1]}'\n")
    succeed(root, "install")
    # At this log level, systemd prints the settings as it has understood them.
    verify = ("systemd-analyze", "verify", "--man=no", root / UNITS / NODE)
    environ = os.environ | {"SYSTEMD_LOG_LEVEL": "debug"}
    dump = subprocess.run(verify, capture_output=True, check=True, text=True, env=environ).stdout
    assert f"ReadWritePaths: -/var/lib/shoal -{paths[0]} -{paths[1]}\n" in dump
    assert f"BindPaths: -{paths[1]}:{paths[1]}" in dump
    assert "ProtectHome: tmpfs" in dump


@needs_systemd
def test_only_an_empty_directory_is_given_to_the_service(root: Path, monkeypatch) -> None:
    given = []
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(os, "chown", lambda path, *_, **__: given.append(path))
    put(root / "mnt/new/shoal-archive", "")
    put(root / "mnt/photos/cat.jpg", "")
    (root / "mnt/target").mkdir()
    (root / "mnt/link").symlink_to("target")
    (root / "mnt").chmod(0o700)
    put(root / SETTINGS, "SHOAL_ARCHIVES=a=/mnt/new,b=/mnt/photos,c=/mnt/absent,d=/mnt/link\n")
    result = run("service", "install", "--root", str(root))
    assert result.exit_code == 0, result.output
    assert [path for path in given if Path(path).is_relative_to(root / "mnt")] == [root / "mnt/new"]
    for advice in ("chown shoal: /mnt/photos", "/mnt/absent is missing", "chmod o+x /mnt`"):
        assert advice in result.stderr
    assert '"-/mnt/target"' in directives(root, "ReadWritePaths")


def test_the_directory_for_backups_is_granted_but_need_not_be_mounted(root: Path, calls: Path) -> None:
    succeed(root, "install")
    put(root / SETTINGS, f"{(root / SETTINGS).read_text()}SHOAL_BACKUP_DIR=/mnt/backup\n")
    succeed(root, "install")
    assert directives(root, "ReadWritePaths") == ['"-/mnt/backup"']
    assert '"/mnt/backup"' not in directives(root, "RequiresMountsFor")


def test_the_disk_for_backups_stays_mounted_until_the_node_has_stopped(root: Path, calls: Path) -> None:
    succeed(root, "install")
    put(root / SETTINGS, f"{(root / SETTINGS).read_text()}SHOAL_BACKUP_DIR=/mnt/usb-1/shoal\n")
    succeed(root, "install")
    assert r"mnt-usb\x2d1.mount" in directives(root, "After")


@pytest.mark.parametrize("folder", [*service_python.HOMES, *service_python.TEMPORARY, "/srv/../mnt/usb"])
def test_a_backup_key_is_refused_where_it_would_be_of_no_use(root: Path, calls: Path, folder: str) -> None:
    put(root / SETTINGS, f"SHOAL_BACKUP_DIR=/mnt/usb\nSHOAL_BACKUP_KEY_FILE={folder}/key\n")
    result = run("service", "install", "--root", str(root))
    assert result.exit_code == 2
    assert "backup_key_file" in result.stderr


def test_only_a_board_that_has_joined_records_under_the_name_of_its_member(root: Path, calls: Path) -> None:
    put(root / DATA / "member/settings.json", '{"discovery.methods": ["static"]}')
    succeed(root, "install")
    assert "shoal_device.agent\n" in (root / UNITS / AGENT).read_text()
    put(root / DATA / "member" / service.AGENT_NAME_FILE, "barn")
    succeed(root, "install")
    put(root / DATA / "member" / service.AGENT_NAME_FILE, "x\nUser=root")
    assert run("service", "install", "--root", str(root)).exit_code == 2
    assert "shoal_device.agent --node barn\n" in (root / UNITS / AGENT).read_text()
