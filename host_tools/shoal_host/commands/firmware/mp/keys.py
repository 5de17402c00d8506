"""`shoal mp provision`, `rotate` and `revoke`: the keys and settings of microcontrollers."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import click
from msgspec.structs import replace

from shoal.errors import InvalidRequest
from shoal_host.admin.cluster_client import ClusterClient, views, with_cluster
from shoal_host.arguments.options import Target, examples, target_options
from shoal_host.commands.firmware.mp.options import SHORT_NAME, mp_dir_option
from shoal_host.mp.addresses import (
    CLOCK_ADVICE,
    LOOPBACK_ADVICE,
    cluster_urls,
    has_loopback,
    needs_clock,
    scheme_warnings,
    with_addresses,
)
from shoal_host.mp.offers import offered_version
from shoal_host.mp.registry import register, revoke_key, rotate_key, saved_or_new_settings
from shoal_host.mp.settings import Settings, Wifi, device_names, load_settings, settings_path
from shoal_host.terminal.exits import ERROR, NOT_FOUND, Failure, one_line
from shoal_host.terminal.output import note, print_json, print_result, print_table
from shoal_host.terminal.progress import steps
from shoal_host.terminal.risks import warn


@click.command(
    epilog=examples(
        "shoal mp provision barn --wifi Farm --url http://192.168.1.7:4589",
        "shoal mp provision barn --target thermometer --stream 'climate-*'",
        "shoal mp provision --all",
    )
)
@click.argument("name", type=SHORT_NAME, required=False)
@click.option(
    "--all", "every", is_flag=True, help="Register all devices of --mp-dir again, as after a restore."
)
@click.option("--wifi", "ssid", metavar="SSID", help="The Wi-Fi network that the device joins.")
@click.option(
    "--target",
    "release_target",
    type=SHORT_NAME,
    help="The device group, which determines the software releases it installs; initially `default`.",
)
@click.option(
    "--stream",
    "streams",
    multiple=True,
    metavar="PATTERN",
    help="Streams that the device may write to, besides its own; may be repeated. Pass '' for none.",
)
@click.option(
    "--device-url",
    "urls",
    multiple=True,
    metavar="URL",
    help="A node URL for the device to use; may be repeated. Pass '' to use the cluster's URLs.",
)
@mp_dir_option
@target_options
def provision(
    target: Target,
    name: str | None,
    *,
    every: bool,
    ssid: str | None,
    release_target: str | None,
    streams: tuple[str, ...],
    urls: tuple[str, ...],
    mp_dir: Path,
    as_json: bool,
) -> None:
    """Make and register the key and settings of a device.

    The device gets the addresses of the cluster's nodes with the scheme of --url, and for HTTPS the certificate in
    --ca-file. The password for --wifi is asked for, or read from standard input.

    If you run the command again, the device keeps its key and any settings that you omit. The key is registered
    again, which is needed after a node was restored from a backup.
    """
    if every and not any((name, ssid, release_target, streams, urls)):
        _register_all(target, mp_dir, as_json=as_json)
        return
    if every or name is None:
        raise click.UsageError("give either the NAME of a device and its settings, or --all")
    wifi = None if ssid is None else _wifi(ssid)
    with steps(quiet=True) as step:
        step(f"registering {name}")
        old = saved_or_new_settings(target, mp_dir, name)
        if wifi and old.wifi:  # Keep `country` and `wpa3`, which have no command-line option.
            wifi = replace(old.wifi, ssid=wifi.ssid, password=wifi.password)
        # An omitted option keeps the saved list. The value '' replaces it and is then dropped, which clears the list.
        host = replace(
            old.host,
            streams=tuple(filter(None, streams or old.host.streams)),
            chosen_urls=tuple(url.rstrip("/") for url in urls or old.host.chosen_urls if url),
        )
        settings = replace(old, wifi=wifi or old.wifi, target=release_target or old.target, host=host)
        addresses = host.chosen_urls or cluster_urls(
            target.urls, views(with_cluster(target, ClusterClient.query_members))[0]
        )
        settings = with_addresses(settings, addresses, target.ca_file)
        offered = offered_version(target, settings.target)
        running = register(target, mp_dir, settings).version
    if offered > (running or 0):
        warning = (
            f"release {offered} is offered to the target {settings.target}, and will replace the program of {name} "
            "unless it has that version already. For a program of its own, provision it with another --target"
        )
        warn([warning])
    _show(settings, settings_path(mp_dir, name), as_json=as_json)


def _wifi(ssid: str) -> Wifi:
    if not 0 < len(ssid.encode()) <= 32:
        raise click.UsageError("--wifi takes the name of a network, which has 1 to 32 bytes")
    if sys.stdin.isatty():
        password = click.prompt("Wi-Fi password", default="", show_default=False, hide_input=True, err=True)
    elif line := sys.stdin.readline():
        password = line.rstrip("\r\n")
    else:
        raise click.UsageError(
            "give the Wi-Fi password on standard input, or an empty line for an open network"
        )
    # The three forms are an open network, a passphrase, and the pre-shared key itself in hexadecimal.
    if not re.fullmatch(rb"|.{8,63}|[0-9a-fA-F]{64}", os.fsencode(password)) or not password.isprintable():
        raise click.UsageError("a Wi-Fi password has 8 to 63 characters, or none for an open network")
    return Wifi(ssid, password)


def _show(settings: Settings, file: Path, *, as_json: bool) -> None:
    name = settings.name
    loopback = has_loopback(settings.urls)
    if as_json:
        print_json(
            {
                "name": name,
                "target": settings.target,
                "urls": settings.urls,
                "loopback": loopback,
                "file": file,
            }
        )
        return
    click.echo(one_line(f"{name} is registered and will send to {' '.join(settings.urls)}"))
    note(one_line(f"Back up {file}: backups of the node contain no keys."))
    if settings.ca and needs_clock(settings.ca):
        note(CLOCK_ADVICE)
    if loopback:
        note(LOOPBACK_ADVICE)
    elif settings.wifi is None:
        note("The device joins no Wi-Fi network: add --wifi SSID, unless your program connects by itself.")
    note(f"Next: shoal mp deploy {name} APP_DIR {'--folder DIRECTORY' if loopback else '--port PORT'}")


def _register_all(target: Target, mp_dir: Path, *, as_json: bool) -> None:
    errors: dict[str, str | None] = dict.fromkeys(device_names(mp_dir))
    if not errors:
        raise Failure(f"{mp_dir} has no devices: pass the --mp-dir that you used for provisioning", NOT_FOUND)
    warnings = []
    with steps(quiet=True) as step:
        for name in errors:
            step(f"registering {name}")
            try:
                register(target, mp_dir, settings := load_settings(mp_dir, name))
                warnings += scheme_warnings(settings, target.urls, target.ca_file)
            except (Failure, InvalidRequest) as error:  # one bad file must not block the other devices
                errors[name] = str(error)
    if as_json:
        print_json({"devices": [{"name": name, "error": error} for name, error in errors.items()]})
    else:
        print_table(("device", "result"), [(name, error or "registered") for name, error in errors.items()])
    warn(warnings)
    if any(errors.values()):
        click.get_current_context().exit(ERROR)


@click.command(epilog="\b\nExamples:\n  shoal mp rotate barn")
@click.argument("name", type=SHORT_NAME)
@mp_dir_option
@target_options
def rotate(target: Target, name: str, *, mp_dir: Path, as_json: bool) -> None:
    """Replace the key of a device over the network.

    The old key works until the device has used the new one. The new key is derived from the old key, so if a key
    was stolen, revoke it instead of rotating it.
    """
    with steps(quiet=True) as step:
        step(f"rotating the key of {name}")
        rotate_key(target, mp_dir, name)
    if as_json:
        print_json({"name": name, "rotating": True})
    else:
        click.echo(f"{name} will change its key when it next contacts a node")
        note(one_line(f"Back up {settings_path(mp_dir, name)} again."))


@click.command(epilog="\b\nExamples:\n  shoal mp revoke barn")
@click.argument("name", type=SHORT_NAME)
@mp_dir_option
@target_options
def revoke(target: Target, name: str, *, mp_dir: Path, as_json: bool) -> None:
    """Revoke the key of a device.

    The device's stored events are kept. To let the device in again, provision it and deploy to it by cable.
    """
    with steps(quiet=True) as step:
        step(f"revoking {name}")
        revoke_key(target, mp_dir, name)
    print_result({"name": name, "revoked": True}, f"revoked {name}", as_json=as_json)
