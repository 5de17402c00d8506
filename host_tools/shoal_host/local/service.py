"""Plans the steps that install or remove the systemd services for the node and the board agent.

Planning changes nothing on the system, so a dry run can show the same plan that a real run executes. Every step is
idempotent, so an interrupted installation can simply be run again.

An installation creates the user shoal, the data directory, the tokens, the certificate and any backup key. It then
writes the settings and the two units, and enables and restarts the services. A unit that was written or changed by hand
is *foreign*, and is never replaced or removed.

The paths in constants and settings are those that the services see. The system may be mounted below another root, so
`System.path` gives the place at which this process finds them.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from shoal.__main__ import read_config
from shoal.base.address import is_loopback, join_address, split_address
from shoal.base.installation import SERVICE_CA_FILE
from shoal.base.portable.machine import require_linux
from shoal.config import Config, load
from shoal.errors import ConfigError
from shoal.peers.addresses import reachable_urls
from shoal.security.backup_key import ensure_key, keep_former_key, save_key
from shoal.security.token_rules import SERVICE_AGENT, without_those_of_boards
from shoal.security.tokens import TokenFile, find, make_token
from shoal.system.durable import write_durably
from shoal.system.node_files import MEMBER_DIR, OWN_CA_FILE, entries_of
from shoal_host.local.data_dir import in_use
from shoal_host.local.node import require_free
from shoal_host.local.service_https import advice_for_clients, publish_authority
from shoal_host.local.service_python import Installation
from shoal_host.local.writable_directories import (
    Account,
    Directory,
    directories_of,
    is_unused,
    obstacles,
    quoted,
    with_access,
)
from shoal_host.terminal.exits import CONFLICT, UNAVAILABLE, USAGE, Failure
from shoal_host.terminal.output import print_status
from shoal_host.terminal.risks import warn

NODE: Final = "shoald.service"
AGENT: Final = "shoal-agent.service"
DATA_DIR: Final = Path("/var/lib/shoal")
SETTINGS: Final = Path("/etc/shoal/shoald.env")
DEFAULT_LISTEN: Final = "0.0.0.0:4589"
AGENT_NAME_FILE: Final = "agent-name"
"""Lies in the member's folder of a board that has joined. Without it, the agent uses the host name."""

_AGENT_SETTINGS: Final = Path("/etc/shoal/agent.env")
_BACKUP_KEY: Final = Path("/etc/shoal/backup-key")
_HTTPS: Final = "SHOAL_HTTP_TLS"
_UNIT_DIR: Final = Path("/etc/systemd/system")
_SHIPPED_UNITS: Final = Path(__file__).with_name("units")
_HEADER: Final = "# `shoal service install` replaces this file. Make your changes with `systemctl edit`.\n"
_ACCOUNT: Final = f'u shoal - "shoal event store" {DATA_DIR}'
"""A line for systemd-sysusers: the user shoal, with an automatic id, a description and a home directory."""
_ANY_TO_LOOPBACK: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 - only compared
_COMMAND_TIMEOUT_S: Final = 120
_RELEASED_DIRECTIVES: Final = {
    "StateDirectory=shoal",
    "StateDirectoryMode=0700",
    f"WorkingDirectory={DATA_DIR}",
}
"""What a copy of an earlier release's unit has in place of the directives that `_FOR_DATA_DIR` matches."""
_FOR_DATA_DIR: Final = ("ExecStartPre=", "ReadWritePaths=", "RequiresMountsFor=", "WorkingDirectory=")


class Step(NamedTuple):
    """One change to the system."""

    description: str
    apply: Callable[[], object]


class Plan(NamedTuple):
    """The steps of an installation, and the lines to print after them. A step may add to those."""

    steps: list[Step]
    summary: list[str]


class System(NamedTuple):
    """The Linux system on which the service is installed, with its files under `root`.

    Services are started or stopped only if the system is `running`.
    """

    root: Path
    running: bool

    def path(self, path: Path) -> Path:
        """Return the absolute `path` relocated under `self.root`."""
        return self.root / path.relative_to("/")

    def command(self, program: str, *arguments: str) -> Step:
        """Return a step that runs one of systemd's programs on this system."""
        if shutil.which(program) is None:
            raise Failure(f"{program} is missing: install systemd", USAGE)
        command = [program, *([] if self.running else [f"--root={self.root}"]), *arguments]
        return Step(f"run {shlex.join(command)}", partial(_run, command))


def system_at(root: Path, *, dry_run: bool) -> System:
    """Return the system below `root`. Raises Failure if this process cannot manage its services."""
    require_linux("a systemd service")
    if root != Path("/"):
        return System(root, running=False)
    if not Path("/run/systemd/system").is_dir():  # the test of sd_booted(3)
        raise Failure("systemd is not running on this machine: start a node with `shoal up` instead", USAGE)
    # Even a dry run needs root if shoal is already installed, because only root can read its tokens and settings.
    if os.geteuid() != 0 and (not dry_run or DATA_DIR.exists() or SETTINGS.parent.exists()):
        raise Failure("this command needs root: run it again with sudo", USAGE)
    return System(root, running=True)


def installed_config(system: System) -> Config:
    """Return the settings of the installed node, with the path of its data on `system`. Raises Failure, ConfigError."""
    _refuse_foreign_units(system)
    config = _config(system, _read(system.path(SETTINGS)))
    # A relative path in the settings starts at `DATA_DIR`. Joining leaves an absolute path as it is.
    data_dir = system.path(DATA_DIR / config.data_dir)
    if not (system.path(_UNIT_DIR / NODE).exists() and data_dir.is_dir()):
        raise Failure(
            f"no service is installed with data in {data_dir}: run `sudo shoal service install` first", USAGE
        )
    return msgspec.structs.replace(config, data_dir=data_dir)


def plan_install(system: System, installation: Installation, listen: str | None) -> Plan:
    """Plan an installation. Existing settings are kept, unless `listen` is given. Raises Failure, ConfigError."""
    _refuse_foreign_units(system)
    settings_file = system.path(SETTINGS)
    settings = old_settings = _read(settings_file)
    if listen is None and not settings_file.exists():
        listen = DEFAULT_LISTEN
    if listen is not None:
        settings = _with_variable(settings, "SHOAL_LISTEN", listen)
    config = _config(system, settings)
    if _is_new(system, config) and not config.http.tls_cert and _HTTPS not in _variables(settings):
        settings = _with_variable(settings, _HTTPS, "auto")
        config = _config(system, settings)
    directories = directories_of(config, DATA_DIR, system.root)
    data_dir = system.path(DATA_DIR / config.data_dir)
    port = split_address(config.listen)[1]
    # Port 0 picks any free port, but the agent's unit must name it. `config.listen` was parsed back from the settings,
    # so it differs from a `listen` that the file cannot hold, such as one with a line break.
    if port == 0 or listen not in {None, config.listen}:
        raise ConfigError("--listen", "write HOST:PORT, with a port from 1 to 65535")
    same_port = listen is None or _variables(old_settings).get("SHOAL_LISTEN", DEFAULT_LISTEN).endswith(
        f":{port}"
    )
    # Check that the port is free, unless this node is already running on that port.
    if system.running and not (same_port and in_use(data_dir)):
        require_free(config.listen)

    steps = []
    # Do this first: systemd-sysusers needs /etc, which may not exist yet.
    if not settings_file.parent.is_dir():
        steps.append(
            Step(f"create {settings_file.parent}", partial(settings_file.parent.mkdir, parents=True))
        )
    steps.append(system.command("systemd-sysusers", "--inline", _ACCOUNT))
    if not data_dir.is_dir():
        if config.data_dir != DATA_DIR or data_dir.is_symlink():  # Its disk may not be mounted.
            raise Failure(
                f"the data directory {data_dir} is missing: mount or create it, or correct {settings_file}",
                USAGE,
            )
        steps.append(Step(f"create {data_dir}", partial(_make_data_dir, system, data_dir)))
    steps += [_ownership(system, each) for each in directories]
    # Create the token before writing the settings, so that the node never listens on the LAN without a token.
    token_steps, summary = _plan_admin_token(data_dir)
    steps += token_steps
    if config.backup_key_file:
        key_file = system.path(DATA_DIR / config.backup_key_file)
        steps.append(
            Step(f"give the node its backup key {key_file}", partial(_provide_key, system, key_file))
        )
    summary += _addresses(system, config)
    steps += _plan_https(system, config, data_dir, summary)
    steps += _writing(settings_file, settings, 0o600)
    # This follows the settings, because `_is_new` takes its file for a sign that they are complete.
    steps += _plan_agent_token(system, data_dir)
    node_unit = with_access(_unit(NODE, installation, config), directories)
    steps += _writing(system.path(_UNIT_DIR / NODE), node_unit, 0o644)
    agent_unit = _with_name(_unit(AGENT, installation, config), data_dir / MEMBER_DIR / AGENT_NAME_FILE)
    steps += _writing(system.path(_UNIT_DIR / AGENT), agent_unit, 0o644)
    steps.append(system.command("systemctl", "enable", NODE, AGENT))
    if system.running:
        steps.append(system.command("systemctl", "daemon-reload"))
        steps.append(system.command("systemctl", "restart", NODE, AGENT))
    return Plan(steps, summary)


def _is_new(system: System, config: Config) -> bool:
    """Return whether these settings have never been installed. Their owner may have written them beforehand."""
    was_installed = any(system.path(file).exists() for file in (_AGENT_SETTINGS, _UNIT_DIR / NODE))
    has_events = entries_of(system.path(DATA_DIR / config.data_dir), "history")
    return not (system.path(SETTINGS).exists() and (was_installed or has_events))


def _plan_https(system: System, config: Config, data_dir: Path, summary: list[str]) -> list[Step]:
    """Return the steps that keep `SERVICE_CA_FILE` true. They add to `summary` what clients need."""
    ca_file = system.path(SERVICE_CA_FILE)
    is_reachable = not is_loopback(split_address(config.listen)[0])
    if config.http.tls != "auto":
        if is_reachable and config.mode == "single" and not config.http.tls_cert:
            summary.append(
                "Others on the network can read its tokens. For HTTPS, see `shoal manual operate/service`."
            )
        return [Step(f"remove {ca_file}", ca_file.unlink)] if ca_file.exists() else []

    def provide() -> None:
        fingerprint = publish_authority(config, data_dir, ca_file)
        summary.extend(advice_for_clients(fingerprint, ca_file) if is_reachable else ())

    return [Step(f"provide the certificate for HTTPS, and its authority in {ca_file}", provide)]


def plan_uninstall(system: System) -> Plan:
    """Plan the removal of the systemd units.

    The data, the settings and the `shoal` account are kept. Raises Failure.
    """
    files = [system.path(_UNIT_DIR / name) for name in (AGENT, NODE)]
    files = [file for file in files if file.is_file()]
    if not files:
        return Plan([], ["The services are not installed."])
    for file in files:
        _refuse_foreign_unit(file)
    names = [file.name for file in files]
    steps = [system.command("systemctl", "stop", *names)] if system.running else []
    steps.append(system.command("systemctl", "disable", *names))
    steps += [Step(f"remove {file}", file.unlink) for file in files]
    if system.running:
        steps.append(system.command("systemctl", "daemon-reload"))
    kept = f"The data directory, the settings in {system.path(SETTINGS.parent)} and the user shoal were kept."
    return Plan(steps, [kept])


def _refuse_foreign_units(system: System) -> None:
    """Raise Failure if the administrator has masked or replaced one of shoal's systemd units.

    Also raise Failure if a drop-in file overrides the node's command, configuration, data directory or address.
    """
    for file in (system.path(_UNIT_DIR / name) for name in (NODE, AGENT)):
        if file.resolve() == Path(os.devnull):
            raise Failure(f"{file.name} is masked: run `sudo systemctl unmask {file.name}` first", CONFLICT)
        if file.exists():
            _refuse_foreign_unit(file)
    for drop_in in system.path(_UNIT_DIR / f"{NODE}.d").glob("*.conf"):
        if re.search(r"(?m)^\s*(ExecStart\s*=|Environment.*SHOAL_(DATA_DIR|LISTEN|CONFIG)=)", _read(drop_in)):
            raise Failure(
                f"{drop_in} overrides the node's command, data directory or address: "
                f"move these settings to {SETTINGS}",
                CONFLICT,
            )


def _refuse_foreign_unit(file: Path) -> None:
    """Raise Failure if the systemd unit `file` was written or changed by hand.

    A unit that this module generated, or a copy of the unit that ships with shoal, is accepted.
    """
    installed = _read(file)
    shipped = _read(_SHIPPED_UNITS / file.name)
    directives = re.compile(r"(?m)^\s*([^#;\s].*)")
    current = {*directives.findall(shipped)}
    released = {each for each in current if not each.startswith(_FOR_DATA_DIR)} | _RELEASED_DIRECTIVES
    if not installed.startswith(_HEADER) and {*directives.findall(installed)} not in (current, released):
        raise Failure(
            f"{file} was written or changed by hand: move your settings to {SETTINGS} or to "
            f"`sudo systemctl edit {file.name}`, and remove the file",
            CONFLICT,
        )


def _config(system: System, settings: str) -> Config:
    variables = {"SHOAL_DATA_DIR": str(DATA_DIR)} | _directories_of_drop_ins(system) | _variables(settings)
    if (name := variables.get("SHOAL_CONFIG")) and (file := system.path(DATA_DIR / name)).exists():
        variables["SHOAL_CONFIG"] = str(file)
    try:
        return read_config({}, variables)
    except ConfigError as error:
        error.add_note(f"correct --listen or {SETTINGS}")
        raise


def _directories_of_drop_ins(system: System) -> dict[str, str]:
    """Return the variables for archives and backups if they were set with `systemctl edit`."""
    text = "\n".join(map(_read, sorted(system.path(_UNIT_DIR / f"{NODE}.d").glob("*.conf"))))
    words = []
    for line in re.findall(r"(?m)^\s*Environment\s*=(.*SHOAL_(?:ARCHIVES|BACKUP_\w+)=.*)", text):
        with suppress(ValueError):  # systemd also ignores an assignment with an open quote
            words += shlex.split(line.replace("%%", "%"))
    return _variables(
        "\n".join(word for word in words if word.startswith(("SHOAL_ARCHIVES=", "SHOAL_BACKUP_")))
    )


def _account(system: System) -> Account | None:
    """Return the service's user if it exists and this process may give files to it."""
    found = re.search(r"(?m)^shoal:[^:]*:(\d+):(\d+):", _read(system.path(Path("/etc/passwd"))))
    return Account(int(found[1]), int(found[2])) if found and os.geteuid() == 0 else None


def _ownership(system: System, directory: Directory) -> Step:
    """Return the step that gives an unused directory to the service's user, and warns if that user cannot write."""
    gives = is_unused(directory)

    def apply() -> None:
        if (account := _account(system)) is None:
            warn([f"{directory.path} was not checked: make sure that the user shoal may write there"])
            return
        if gives:
            with suppress(OSError):  # FAT and some shares refuse it, which `obstacles` then reports
                os.chown(directory.here, *account, follow_symlinks=False)
        warn(list(obstacles(directory, account)))

    what = "give the user shoal the empty directory" if gives else "check that the user shoal may write to"
    return Step(f"{what} {directory.here}", apply)


def _make_data_dir(system: System, data_dir: Path) -> None:
    data_dir.parent.mkdir(parents=True, exist_ok=True)
    data_dir.mkdir(mode=0o700)
    # The `chown` needs root and an existing `shoal` user. Without it, the unit sets the owner at its start.
    if account := _account(system):
        os.chown(data_dir, *account)


def adopt_backup_key(system: System, config: Config, key: str, former_data: Path) -> None:
    """Make the node encrypt its secrets with `key`, and leave its former key in `former_data`. Raises OSError."""
    key_file = system.path(DATA_DIR / (config.backup_key_file or _BACKUP_KEY))
    keep_former_key(key_file, key, former_data)
    _provide_key(system, key_file, key)
    if config.backup_key_file is None:
        set_variable(system, "SHOAL_BACKUP_KEY_FILE", str(_BACKUP_KEY))


def set_variable(system: System, name: str, value: str) -> None:
    """Change one of the installed node's settings. Raises OSError."""
    file = system.path(SETTINGS)
    _write(file, _with_variable(_read(file), name, value), 0o600)


def _provide_key(system: System, file: Path, key: str | None = None) -> None:
    """Write the key for the node, whose sandbox does not let it write below /etc."""
    file.parent.mkdir(parents=True, exist_ok=True)
    if key is not None:
        save_key(file, key)
    # Without `key`, an existing file is kept, and `ensure_key` generates a missing one.
    is_new = not file.exists()
    ensure_key(file)
    if account := _account(system):
        os.chown(file, *account, follow_symlinks=False)
    if is_new:
        print_status(
            "\nA restore needs the backup key, so save it on another machine. Keep any former key too, because only "
            f"that opens former backups:\n\n  sudo cat {shlex.quote(str(file))}\n"
        )


def _plan_admin_token(data_dir: Path) -> Plan:
    tokens = TokenFile(data_dir)
    plan = Plan([], [])
    of_users = without_those_of_boards(tokens.tokens())
    if any(token.role == "admin" and not token.streams for token in of_users):
        plan.summary.append(
            "An admin token exists already. If you have lost it, create another: "
            f"sudo shoal tokens create --role admin --data-dir {shlex.quote(str(data_dir))}"
        )
    elif not (data_dir / MEMBER_DIR).exists():  # An invited node receives the tokens of its cluster.
        description = "create an admin token; from then on, requests without a token are refused"
        plan.steps.append(Step(description, partial(_make_admin_token, tokens)))
    return plan


def _plan_agent_token(system: System, data_dir: Path) -> list[Step]:
    tokens = TokenFile(data_dir)
    file = system.path(_AGENT_SETTINGS)
    if find(tokens.tokens(), _variables(_read(file)).get("SHOAL_TOKEN", "")) is not None:
        return []
    return [Step(f"create a token for the agent, in {file}", partial(_make_agent_token, tokens, file))]


def _make_admin_token(tokens: TokenFile) -> None:
    text = tokens.add("admin", name="admin", created_us=time.time_ns() // 1000)
    # Print the token immediately. If a later step fails, rerunning the command does not create another token.
    print_status(f"\nYour admin token is shown only this once. Keep it in a safe place:\n\n  {text}\n")


def _make_agent_token(tokens: TokenFile, file: Path) -> None:
    # The agent needs the admin role to set a retention policy. Without one, its sensor readings would fill the card.
    text, token = make_token("admin", name=SERVICE_AGENT, created_us=time.time_ns() // 1000)
    # Write the token to the agent's file first, and only then register it with the node. In the opposite order, a crash
    # could leave a valid token that nobody has.
    _write(file, _with_variable(_read(file), "SHOAL_TOKEN", text), 0o600)
    tokens.keep(token)


def _unit(name: str, installation: Installation, config: Config) -> str:
    """Return shoal's systemd unit `name`, with this installation's paths and this node's address filled in."""
    host, port = split_address(config.listen)
    client_variables = [f"SHOAL_URL=http://{join_address(_ANY_TO_LOOPBACK.get(host, host), port)}"]
    client_variables += [f"SHOAL_STORE={store.name}" for store in config.stores[:1]]
    # The agent needs no certificate for its own node, but fails over to the other members.
    if config.http.tls == "auto":
        client_variables.append(f"SHOAL_CA_FILE={DATA_DIR / config.data_dir / OWN_CA_FILE}")
    elif config.tls_dir:
        client_variables.append(f"SHOAL_CA_FILE={DATA_DIR / config.tls_dir / 'ca.pem'}")
    return _HEADER + (
        _read(_SHIPPED_UNITS / name)
        .replace("=/opt/shoal/bin/shoald", f"={quoted(str(installation.shoald))}")
        .replace("=/opt/shoal/bin/python", f"={quoted(str(installation.python))}")
        .replace("SHOAL_URL=http://127.0.0.1:4589", shlex.join(client_variables).replace("%", "%%"))
    )


def _with_name(agent_unit: str, file: Path) -> str:
    """Return the unit of an agent that records under the name in `file`, if there is one. Raises ConfigError."""
    if not (name := _read(file).strip()):
        return agent_unit
    # This only validates the name. The node's user can write the file, and must not get to add lines to a unit.
    load({"node_id": name}, {}, None)
    return agent_unit.replace("shoal_device.agent", f"shoal_device.agent --node {name}")


def _addresses(system: System, config: Config) -> Iterator[str]:
    host, port = split_address(config.listen)
    scheme = "https" if config.http.tls_cert and not is_loopback(host) else "http"
    urls = [f"{scheme}://{config.listen}"]
    if not system.running:
        yield f"Nothing was started. When {system.root} boots, the node listens at {urls[0]}"
        return
    if host in _ANY_TO_LOOPBACK:
        name = socket.gethostname().partition(".")[0]
        urls = [*reachable_urls(urls[0])[:1], f"{scheme}://{name}.local:{port}"]
    yield f"The node is running. Open its page, and sign in with the admin token: {' or '.join(urls)}"
    if is_loopback(host):
        yield f"Only this machine can connect. To admit others, repeat with --listen {DEFAULT_LISTEN}"


def _variables(text: str) -> dict[str, str]:
    """Parse the variables in a systemd environment file. Only single-line assignments are supported."""
    found = re.findall(r"""(?m)^[ \t]*(\w+)[ \t]*=[ \t]*(["']?)(.*?)\2[ \t]*$""", text)
    return {name: value for name, _, value in found}


def _with_variable(text: str, name: str, value: str) -> str:
    """Return the text of an EnvironmentFile= in which `name` has `value`. All other lines are kept."""
    others = [line for line in text.splitlines() if name not in _variables(line)]
    return "\n".join([*others, f"{name}={value}", ""])


def _read(file: Path) -> str:
    return file.read_text("utf-8", "surrogateescape") if file.exists() else ""


def _writing(file: Path, text: str, mode: int) -> list[Step]:
    return [] if _read(file) == text else [Step(f"write {file}", partial(_write, file, text, mode))]


def _write(file: Path, text: str, mode: int) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    write_durably(file, text.encode("utf-8", "surrogateescape"), mode=mode)


def _reason_in_log(since_s: float) -> str:
    """Return what the node has last said in the system's log, or nothing if that cannot be read."""
    ask = partial(subprocess.run, capture_output=True, text=True, errors="replace", timeout=10, check=False)
    try:
        ask(["journalctl", "--sync"])
        # Select by the program's name, because its last lines may reach the log too late to be filed under its unit.
        # systemd uses the name in parentheses for errors that occur before the program is executed.
        log = ask(
            [
                "journalctl",
                "-q",
                "-o",
                "cat",
                "-n",
                "20",
                "-t",
                "shoald",
                "-t",
                "(shoald)",
                f"--since=@{since_s:.6f}",
            ]
        )
    except (OSError, subprocess.TimeoutExpired):
        return ""
    lines = log.stdout.strip().splitlines() or [""]
    return next((line for line in reversed(lines) if line.startswith("shoald: ")), lines[-1])


def _run(command: list[str]) -> None:
    began_s = time.time()
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, errors="replace", timeout=_COMMAND_TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise Failure(
            f"`{shlex.join(command)}` has not finished after {_COMMAND_TIMEOUT_S} s, and systemd keeps trying. "
            "The node may be reading a large journal, or waiting for its cluster: see `systemctl status shoald`",
            UNAVAILABLE,
        ) from error
    if done.returncode:
        reason = done.stderr.strip()
        log = ""
        if {"start", "restart"} & {*command}:
            reason = _reason_in_log(began_s) or reason
            log = " (see `sudo journalctl -e -u shoald -u shoal-agent`)"
        raise Failure(
            f"`{shlex.join(command)}` failed: {reason.rstrip('.')}. "
            f"Correct the cause{log}, and run this command again"
        )
