"""Checks the container file and the Kubernetes objects against the keys, ports and routes in the code."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

import shoal
from shoal.base.address import split_address
from shoal.config import Config, load, unknown_variables
from shoal.http.routes.admin.operations import ROUTES
from shoal.security.identity import CA_FILE, CERTIFICATE_FILE, KEY_FILE
from shoal.server.shoald import DRAIN_S

DEPLOY = Path(__file__).parents[2] / "host_tools/deploy"
OBJECTS: list[dict[str, Any]] = list(yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text()))
CONTAINERFILE = (DEPLOY / "Containerfile").read_text().replace("\\\n", " ")
(STATEFULSET,) = (found for found in OBJECTS if found["kind"] == "StatefulSet")
POD: dict[str, Any] = STATEFULSET["spec"]["template"]["spec"]
(CONTAINER,) = POD["containers"]
JETSTREAM: dict[str, Any] = {
    found["kind"]: found["spec"]
    for found in yaml.safe_load_all((DEPLOY / "kubernetes-jetstream.yaml").read_text())
}
JETSTREAM_POD: dict[str, Any] = JETSTREAM["Deployment"]["template"]["spec"]
(JETSTREAM_CONTAINER,) = JETSTREAM_POD["containers"]
IDS = [10001, 10001, 10001]


def service(name: str) -> dict[str, Any]:
    (spec,) = (o["spec"] for o in OBJECTS if o["kind"] == "Service" and o["metadata"]["name"] == name)
    return spec


def environ(pod: str = "shoal-0", container: dict[str, Any] = CONTAINER) -> dict[str, str]:
    """The environment as the kubelet builds it: a value may refer to variables that are defined before it."""
    fields = {"metadata.name": pod, "status.podIP": "10.1.2.3"}
    made: dict[str, str] = {}
    for variable in container["env"]:
        if "valueFrom" in variable:
            made[variable["name"]] = fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
        else:
            made[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda hit: made[hit[1]], variable["value"])
    return made


def image_environ() -> dict[str, str]:
    last = CONTAINERFILE.rpartition("\nFROM ")[2]
    return dict(
        pair.split("=", 1) for line in re.findall(r"^ENV (.*)$", last, re.MULTILINE) for pair in line.split()
    )


def configured() -> Config:
    return load({}, image_environ() | environ(), None)


def mounts() -> dict[str, dict[str, Any]]:
    return {mount["name"]: mount for mount in CONTAINER["volumeMounts"]}


def open_paths() -> set[str]:
    return {route.path for route in ROUTES if route.role is None}


def test_every_variable_is_one_that_shoald_knows() -> None:
    assert unknown_variables(image_environ() | environ()) == []
    assert POD["enableServiceLinks"] is False


def test_the_pods_bootstrap_one_cluster_and_discover_each_other_before_they_are_ready() -> None:
    config, spec = configured(), STATEFULSET["spec"]
    assert (config.mode, config.bootstrap_expect) == ("cluster", spec["replicas"])
    assert (config.discovery.methods, config.discovery.k8s_service) == (("k8s",), spec["serviceName"])
    headless = service(spec["serviceName"])
    assert (headless["clusterIP"], headless["publishNotReadyAddresses"]) == ("None", True)
    assert spec["podManagementPolicy"] == "Parallel"


def test_ports_are_those_that_shoald_listens_on() -> None:
    config = configured()
    assert config.peer_listen is not None
    listens = {"http": split_address(config.listen)[1], "peers": split_address(config.peer_listen)[1]}
    assert {port["name"]: port["containerPort"] for port in CONTAINER["ports"]} == listens
    for name, port in (("shoal", "http"), (STATEFULSET["spec"]["serviceName"], "peers")):
        assert service(name)["ports"] == [{"name": port, "port": listens[port], "targetPort": port}]
    exposed = re.findall(r"^EXPOSE (.*)$", CONTAINERFILE, re.MULTILINE)
    assert exposed == [" ".join(map(str, listens.values()))]
    assert image_environ()["SHOAL_LISTEN"] == f"0.0.0.0:{listens['http']}"


def test_a_pod_advertises_an_address_that_clients_can_reach() -> None:
    assert configured().advertise == on_jetstream().advertise == "10.1.2.3:4589"


def test_pods_listen_on_loopback_too_for_port_forward() -> None:
    assert configured().listen == on_jetstream().listen == "0.0.0.0:4589"


@pytest.mark.parametrize("probe", ["startupProbe", "readinessProbe", "livenessProbe"])
@pytest.mark.parametrize("container", [CONTAINER, JETSTREAM_CONTAINER], ids=["raft", "jetstream"])
def test_probes_use_routes_that_need_no_token(probe: str, container: dict[str, Any]) -> None:
    asked = container[probe]["httpGet"]
    assert asked["path"] in open_paths()
    assert asked["path"] == ("/readyz" if probe == "readinessProbe" else "/livez")
    assert asked["port"] == "http"


def test_temporary_files_go_to_the_only_directory_that_is_writable() -> None:
    assert image_environ()["TMPDIR"] == mounts()["data"]["mountPath"]


def test_only_the_data_directory_is_written_to_and_not_by_root() -> None:
    config = configured()
    assert mounts()["data"]["mountPath"] == str(config.data_dir) == image_environ()["SHOAL_DATA_DIR"]
    assert re.findall(r"^VOLUME (.*)$", CONTAINERFILE, re.MULTILINE) == [str(config.data_dir)]
    (claim,) = STATEFULSET["spec"]["volumeClaimTemplates"]
    assert claim["metadata"]["name"] == "data"
    pod, own = POD["securityContext"], CONTAINER["securityContext"]
    assert [pod[name] for name in ("runAsUser", "runAsGroup", "fsGroup")] == IDS
    assert re.findall(r"^USER (\d+):(\d+)$", CONTAINERFILE, re.MULTILINE) == [("10001", "10001")]
    assert pod["runAsNonRoot"]
    assert own["readOnlyRootFilesystem"]
    assert not own["allowPrivilegeEscalation"]
    assert own["capabilities"] == {"drop": ["ALL"]}


def test_each_pod_has_its_own_identity_in_the_tls_directory() -> None:
    mount = mounts()["tls"]
    assert (mount["mountPath"], mount["subPathExpr"]) == (str(configured().tls_dir), "$(POD_NAME)")
    secrets = {volume["name"]: volume["secret"] for volume in POD["volumes"]}
    pods = [f"{STATEFULSET['metadata']['name']}-{at}" for at in range(STATEFULSET["spec"]["replicas"])]
    wanted = {f"{pod}/{file}" for pod in pods for file in (CA_FILE, CERTIFICATE_FILE, KEY_FILE)}
    assert {item["path"] for item in secrets["tls"]["items"]} == wanted
    assert secrets["tls"]["defaultMode"] == 0o440
    assert [configured().node_id, load({}, environ("shoal-2"), None).node_id] == [pods[0], pods[2]]


def test_nothing_is_mounted_over_the_files_of_a_node() -> None:
    assert not [
        each for each in mounts().values() if configured().data_dir in Path(each["mountPath"]).parents
    ]


def test_a_restore_fills_the_volume_of_the_first_pod_as_its_user() -> None:
    claim, pod = yaml.safe_load_all((DEPLOY / "kubernetes-restore.yaml").read_text())
    (template,), (container,) = STATEFULSET["spec"]["volumeClaimTemplates"], pod["spec"]["containers"]
    assert (claim["metadata"]["name"], claim["spec"]) == ("data-shoal-0", template["spec"])
    assert pod["spec"]["securityContext"] == POD["securityContext"]
    for name in ("securityContext", "image"):
        assert container[name] == CONTAINER[name]


def test_compose_runs_this_release_on_a_volume_and_lets_it_stop_in_order() -> None:
    node = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]["shoal"]
    variables = image_environ() | node["environment"]
    assert unknown_variables(variables) == []
    config = load({}, variables, None)
    assert config.await_token
    assert (node["image"], node["volumes"]) == (CONTAINER["image"], [f"data:{config.data_dir}"])
    assert float(node["stop_grace_period"].removesuffix("s")) > DRAIN_S


def test_a_build_gets_all_that_it_copies_and_nothing_else() -> None:
    lines = (DEPLOY.parents[1] / ".dockerignore").read_text().splitlines()
    copied = {
        word
        for line in re.findall(r"^COPY (\w.*) \S+$", CONTAINERFILE, re.MULTILINE)
        for word in line.split()
    }
    assert "*" in lines
    assert {line[1:] for line in lines if line.startswith("!")} == copied


def test_disruptions_leave_a_majority_running() -> None:
    (budget,) = (found["spec"] for found in OBJECTS if found["kind"] == "PodDisruptionBudget")
    assert budget["maxUnavailable"] == 1
    (term,) = POD["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert term["topologyKey"] == "kubernetes.io/hostname"
    labels = STATEFULSET["spec"]["template"]["metadata"]["labels"]
    chosen = [budget["selector"], term["labelSelector"], STATEFULSET["spec"]["selector"]]
    chosen += [{"matchLabels": service(name)["selector"]} for name in ("shoal", "shoal-peers")]
    assert chosen == [{"matchLabels": labels}] * len(chosen)


def test_the_image_uses_this_release_and_pinned_dependencies() -> None:
    assert CONTAINER["image"] == f"shoal:{shoal.__version__}"
    assert set(re.findall(r"^FROM (\S+)", CONTAINERFILE, re.MULTILINE)) == {"python:${PYTHON}-slim-bookworm"}
    assert "ENV PIP_CONSTRAINT=/source/constraints.txt" in CONTAINERFILE


def on_jetstream() -> Config:
    """The configuration of a pod in the JetStream Deployment. The pod's name has Kubernetes' maximum length."""
    variables = image_environ() | environ("shoal-jetstream-".ljust(63, "x"), JETSTREAM_CONTAINER)
    assert unknown_variables(variables) == []
    return load({}, variables, None)


def test_pods_on_jetstream_serve_clients_and_need_no_port_for_each_other() -> None:
    config = on_jetstream()
    _, port = split_address(config.listen)
    assert config.mode == "jetstream"
    assert JETSTREAM_CONTAINER["ports"] == [{"name": "http", "containerPort": port}]
    assert JETSTREAM["Service"]["ports"] == [{"name": "http", "port": port, "targetPort": "http"}]
    assert "jetstream" in re.findall(r"^ARG EXTRAS=(.*)$", CONTAINERFILE, re.MULTILINE)[0].split(",")


def test_pods_on_jetstream_have_the_image_and_the_confinement_of_the_others() -> None:
    for name in ("securityContext", "enableServiceLinks", "automountServiceAccountToken"):
        assert JETSTREAM_POD[name] == POD[name]
    for name in ("securityContext", "image"):
        assert JETSTREAM_CONTAINER[name] == CONTAINER[name]


def test_pods_on_jetstream_have_a_cache_and_the_credentials_for_nats() -> None:
    config = on_jetstream()
    volumes = {volume["name"]: volume for volume in JETSTREAM_POD["volumes"]}
    paths = {mount["name"]: Path(mount["mountPath"]) for mount in JETSTREAM_CONTAINER["volumeMounts"]}
    assert paths.keys() == volumes.keys()
    assert paths["cache"] == config.data_dir
    assert "ephemeral" in volumes["cache"]
    files = {paths["nats"] / item["path"] for item in volumes["nats"]["secret"]["items"]}
    assert files == {config.nats.credentials_file, config.nats.ca_file}
    assert all(url.startswith("tls://") for url in config.nats.servers)


def test_pods_on_jetstream_look_whether_each_nats_server_syncs_instead_of_assuming_it() -> None:
    nats = on_jetstream().nats
    assert (len(set(nats.monitor_urls)), nats.sync_interval) == (3, None)


def test_a_rolling_update_on_jetstream_waits_for_each_new_pod() -> None:
    deployment, startup = JETSTREAM["Deployment"], JETSTREAM_CONTAINER["startupProbe"]
    assert deployment["strategy"]["rollingUpdate"]["maxUnavailable"] == 0
    assert deployment["progressDeadlineSeconds"] > startup["periodSeconds"] * startup["failureThreshold"]
    _, delay_s = JETSTREAM_CONTAINER["lifecycle"]["preStop"]["exec"]["command"]
    assert JETSTREAM_POD["terminationGracePeriodSeconds"] > int(delay_s) + DRAIN_S
    (spread,) = JETSTREAM_POD["topologySpreadConstraints"]
    assert spread["whenUnsatisfiable"] == "ScheduleAnyway"
    labels = deployment["template"]["metadata"]["labels"]
    chosen = [JETSTREAM["PodDisruptionBudget"]["selector"], spread["labelSelector"], deployment["selector"]]
    assert chosen == [{"matchLabels": labels}] * len(chosen)
    assert JETSTREAM["Service"]["selector"] == labels != service("shoal")["selector"]


UNIT = DEPLOY / "shoald.service"
EXPOSURE_MOST = 25
"""The highest allowed exposure score, out of 100, from `systemd-analyze security`."""


def unit_values(name: str) -> list[str]:
    return re.findall(rf"^{name}=(.*)$", UNIT.read_text(), re.MULTILINE)


def test_the_unit_matches_the_configuration_and_signals_of_shoald() -> None:
    environ = dict(value.split("=", 1) for value in unit_values("Environment"))
    assert unknown_variables(environ) == []
    assert unit_values("ReadWritePaths") == [f"-{load({}, environ, None).data_dir}"]
    assert unit_values("Type") == ["notify"]
    assert unit_values("ExecReload") == ["/bin/kill -HUP $MAINPID"]
    assert unit_values("User") == ["shoal"]
    assert float(unit_values("TimeoutStopSec")[0]) > DRAIN_S
    assert (
        "adjtimex" in unit_values("SystemCallFilter")[0].split()
    )  # shoald calls adjtimex to check its clock.
    assert not unit_values("ProtectClock")


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed")
def test_systemd_understands_the_unit_and_finds_it_confined(tmp_path: Path) -> None:
    unit = tmp_path / UNIT.name
    program = Path(sys.executable).with_name("shoald")
    unit.write_text(UNIT.read_text().replace("/opt/shoal/bin/shoald", f'"{program}"'))
    for check in (("verify", "--man=no"), ("security", "--offline=yes", f"--threshold={EXPOSURE_MOST}")):
        ran = subprocess.run(
            ("systemd-analyze", *check, str(unit)), capture_output=True, check=False, text=True
        )
        assert ran.returncode == 0, ran.stdout + ran.stderr
        assert unit.name not in ran.stderr  # For some mistakes, systemd prints a warning but exits with 0.
