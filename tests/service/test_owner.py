"""An owner follows the manual under a real systemd. Each test continues where the one before it has ended."""

import json
import re
import threading
from contextlib import closing
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from tests.service.guests import HOST, TUTORIAL, backed_up, capturing, commands, host, plug_in_the_stick
from tests.support.processes.emulated_board import patiently
from tests.support.servers.mosquitto import Mosquitto
from tests.support.waiting import containing, equal_to

CLUSTER = "operate/cluster.md"
SENSOR = """
    sudo mount -t tmpfs tmpfs /sys/bus; sudo mkdir -p /sys/bus/w1/devices/28-01; sudo chmod -R a+rX /sys/bus
    printf 'c8 01 4b 46 7f ff 08 10 3f : crc=3f YES\\nt=28500\\n' | sudo tee /sys/bus/w1/devices/28-01/w1_slave
"""
PROGRAM = """
import os, shoal.sync
with shoal.sync.connect("http://127.0.0.1:4589", token=os.environ["SHOAL_TOKEN"]) as store:
    with store.subscriptions.subscribe("stream", "own", "own") as subscription:
        for number in range(50):
            store.streams.append("own", shoal.ANY_VERSION, [shoal.NewEvent("t", number)])
            subscription.ack(next(subscription))
"""


@pytest.fixture(scope="module", autouse=True)
def overheard(numbers):
    with capturing(rb"shoal_[0-9a-f]{16,}") as found:
        yield found


@pytest.fixture(scope="module")
def pi(boot):
    return boot("board-1")


@pytest.fixture(scope="module")
def token(pi):
    installation = commands(TUTORIAL, "1.")[-1]
    return re.search(r"shoal_[0-9a-f]{64}", pi.run(installation))[0]


@pytest.fixture
def shoal(pi, token):
    return lambda arguments, on=pi: on.run(f"SHOAL_TOKEN={token} shoal {arguments}")


@pytest.fixture
def phone(boot):
    received = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            received.append(self.rfile.read(int(self.headers["Content-Length"])).decode())
            self.send_response(204)
            self.end_headers()

    with HTTPServer((HOST, 80), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        yield received
        server.shutdown()


def test_a_sensor_raises_an_alarm_after_a_restart(pi, token, shoal, phone):
    pi.run("sudo ln -s /bin/true /usr/bin/raspi-config")
    pi.restart_by(*commands(TUTORIAL, "2."))
    pi.run(SENSOR)
    pi.run(*commands(TUTORIAL, "3."))
    patiently(lambda: shoal("streams"), containing("ds18b20-01"))
    pi.run(commands(TUTORIAL, "4.")[0].replace("https://ntfy.sh", f"http://{HOST}"), f"{token}\n")
    patiently(lambda: str(phone), containing("28.5, above 28"))


def test_a_card_that_fails_twice_is_reported_once(pi, shoal, phone):
    for failures in (1, 2):
        pi.run("sudo -u shoal prlimit --fsize=0 --pid $(systemctl show --value --property=MainPID shoald)")
        patiently(lambda: sum("It works again now" in each for each in phone), equal_to(failures))
    assert sum("cannot write and stops" in each for each in phone) == 1


def change_the_card(pi):
    """Kill the node, lose all that the tutorial has set up except the stick, and install shoal again."""
    pi.run("""
        sudo systemctl kill --signal=KILL shoald; sudo systemctl stop shoald shoal-agent ds18b20
        sudo umount /mnt/backup; sudo sed -i /stick/d /etc/fstab
        sudo rm -r /mnt/backup /var/lib/shoal /etc/shoal/{shoald.env,agent.env,backup-key}
        sudo shoal service install
    """)


def test_life_continues_after_each_of_two_dead_cards(pi, shoal, phone):
    with closing(Mosquitto()) as broker:
        host(f"cd '{broker.directory}'; mosquitto_passwd -c -b passwords pi hen-house; chmod a+r passwords")
        lan = (f"listener 1883 {HOST}", "allow_anonymous false", "password_file passwords")
        broker.start(*lan, first="per_listener_settings true")
        shoal(f"input set home mqtt://pi:hen-house@{HOST} --topic attic")
        shoal("append diary before_the_backup '{}'")
        key = plug_in_the_stick(pi)
        for death in (1, 2):
            backed_up(shoal)
            change_the_card(pi)
            broker.publish("attic", f'{{"death": {death}}}')
            assert plug_in_the_stick(pi) != key
            patiently(lambda: pi.succeeds(f"sudo sh -c 'ls /mnt/backup/shoal-{2 * death}-*/*.secrets'"))  # noqa: B023 - called at once
            said = pi.run(f"echo {key} >saved-key; {commands(TUTORIAL, '5.')[1]}", "y\n")
            assert all(each in said for each in ("must be off", "append ds18b20", "no token or secret")), said
            # The sensor's program still has its first token, and now finds another warm sensor.
            pi.run(f"sudo cp -r /sys/bus/w1/devices/28-{{01,1{death}}}; sudo systemctl start ds18b20")
            patiently(lambda: f"ds18b20-1{death} is 28.5" in str(phone))  # noqa: B023 - called at once
            assert shoal("read home/attic").count("death") == death
        shoal("input remove home")


def test_a_shutdown_makes_a_last_round_before_the_stick_is_unmounted(pi, shoal):
    assert "mnt-backup.mount" in pi.run("systemctl show --property=After shoald")
    shoal("append log before_the_shutdown '{}'")
    pi.restart_by("sudo systemctl disable shoald shoal-agent ds18b20; sudo reboot")
    assert not pi.succeeds("systemctl is-active shoald")
    pi.run("sudo shoal restore /mnt/backup --service --yes; sudo shoal service install")
    assert "before_the_shutdown" in shoal("read log")


def test_a_mistake_is_undone_without_the_key(pi, shoal, phone):
    pi.run(
        "sudo systemctl stop shoald; sudo cp -a /mnt/backup /srv/copy; sudo systemctl start shoald shoal-agent"
    )
    shoal("append diary after_the_backup '{}'")
    pi.run("sudo shoal restore /srv/copy --service", "y\n")
    assert re.findall(r"\w+_the_backup", shoal("read diary")) == ["before_the_backup"]
    shoal("alarm test warm")
    assert phone


def test_the_data_moves_to_another_disk_and_outlasts_a_reboot(pi, shoal):
    pi.run(
        "sudo systemctl stop shoald; sudo mv /var/lib/shoal /srv/disk; sudo ln -s /srv/disk /var/lib/shoal"
    )
    pi.run("sudo systemctl start shoald; sudo shoal service install")
    pi.restart_by("sudo reboot")
    pi.run("systemctl is-active shoald; systemctl is-active shoal-agent")
    assert "before_the_backup" in shoal("read diary")


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ("SHOAL_LISTEN=0.0.0.0:80", "cannot listen on 0.0.0.0:80"),
        ("SHOAL_HTTP_TLS_CERT=/etc/shadow\nSHOAL_HTTP_TLS_KEY=/etc/shadow", "Permission denied"),
    ],
    ids=["port", "certificate"],
)
def test_a_node_that_cannot_start_says_why(pi, token, settings, reason):
    pi.run("sudo cp /etc/shoal/shoald.env /srv; sudo tee -a /etc/shoal/shoald.env", f"{settings}\n")
    said = pi.run("sudo shoal service install", fails=True)
    pi.run("sudo cp /srv/shoald.env /etc/shoal; sudo shoal service install")
    assert reason in said


@pytest.fixture(scope="module")
def boards():
    return {}


@pytest.fixture
def admit(boot, pi, boards):
    def admitted(inviter, name, command=None, new=None):
        """Invite a board, by default a newly installed one, and return what both commands have said."""
        if new is None:
            new = boards[name] = boot(name)
            new.install_like(pi)
        invite, join = commands(CLUSTER, "From one node to three")[:2]
        inviting, said = inviter.start(command or invite.replace("board-2", name)), ""
        print("y", file=inviting.stdin, flush=True)
        while not (invitation := re.search(r"shoalinvite\S+", said)):
            line = inviting.stdout.readline()
            assert line, said
            said += line
        joined = new.run(join.replace("INVITATION", invitation[0]), "y\n")
        said += inviting.communicate()[0]
        assert inviting.returncode == 0, said
        return said + joined

    return admitted


def test_one_node_grows_to_three(pi, token, shoal, admit, boards):
    pi.run(f"{SENSOR}\nsudo systemctl start ds18b20")
    pi.run("echo SHOAL_BACKUP_EVERY=5 | sudo tee -a /etc/shoal/shoald.env")  # so that they are soon missed
    assert "0 may fail" in admit(pi, "board-2")
    assert "1 may fail" in admit(pi, "board-3")
    boards["board-3"].restart_by("sudo reboot")
    shoal("append diary in_the_cluster '{}'", boards["board-3"])
    patiently(
        lambda: all(name in shoal("streams") for name in boards),
        details=lambda: "the new agents record nothing",
    )
    for board in boards.values():
        assert board.run("cat /etc/shoal/https-ca.pem") == pi.run("cat /etc/shoal/https-ca.pem")
        members = json.loads(shoal("cluster status --json", board))
        assert [each for each in members["findings"] if each["kind"] in {"unreachable", "plain-http"}] == []
        assert {each["url"].partition(":")[0] for each in members["cluster"]["members"]} == {"https"}
        # A program on a board needs no certificate either, whichever member leads.
        board.run(f"SHOAL_TOKEN={token} /opt/shoal/bin/python -", PROGRAM)


def token_of_agent(board):
    return re.search(r"shoal_\w+", board.run("sudo cat /etc/shoal/agent.env"))[0]


def is_refused(token, board):
    return "revoked" in board.run(f"SHOAL_TOKEN={token} shoal streams || true")


def continues(shoal, stream, on):
    before = shoal(f"read {stream} --backward --count 1", on)
    patiently(lambda: shoal(f"read {stream} --backward --count 1", on) != before)


def test_all_that_a_removed_board_did_continues_or_is_reported(pi, token, shoal, boards, phone):
    second, agent = boards["board-2"], token_of_agent(pi)
    for stream in ("board-raspberrypi", "ds18b20-01"):
        continues(shoal, stream, second)
    alarms = commands(TUTORIAL, "4.")[0].replace("https://ntfy.sh", f"http://{HOST}")
    alarms += "\nshoal alarm set trouble problem --warnings --for 5m"
    second.run(alarms.replace("--for 5m", "--for 20s"), f"{token}\n")
    members = json.loads(shoal("cluster status --json"))["cluster"]["members"]
    (first,) = {each["id"] for each in members} - boards.keys()

    said = shoal(f"cluster remove {first}")
    assert all(each in said for each in (f"(agent on {first})", "(ds18b20)", "backups", "shoal ca rotate")), (
        said
    )
    assert all(is_refused(agent, board) for board in boards.values())
    assert not pi.succeeds(
        f"SHOAL_TOKEN={agent} shoal tokens create --role admin --url http://127.0.0.1:4589"
    )
    phone.clear()
    pi.pull_the_plug()

    for name in boards:
        continues(shoal, f"board-{name}", second)
    for news in (r"no-readings.*ds18b20-01", r"trouble.*backups"):
        patiently(lambda: any(re.search(news, each) for each in phone), details=lambda: str(phone))  # noqa: B023 - called at once
    plug_in_the_stick(second)
    assert sum("backups" in each and "[firing]" in each for each in phone) == 1, phone
    backed_up(partial(shoal, on=second))


def test_the_first_board_returns_and_dies_and_is_replaced(pi, token, shoal, admit, boards):
    second = boards["board-2"]
    host(f"cp -r '{pi.root}/srv/disk/shoal-ca' '{second.root}/pi'")
    second.run(f"sudo chown -R pi shoal-ca; echo {token} >token")  # It stands in for the owner's computer.
    pi.boot()
    assert "1 may fail" in admit(second, "board-1", new=pi)
    patiently(lambda: shoal("streams", second), containing("board-board-1"))
    agent = token_of_agent(pi)
    pi.pull_the_plug()
    shoal("append log the_first_has_died '{}'", second)
    command = commands(CLUSTER, "Replace a node")[1].replace("OLD", "board-1")
    said = admit(second, "board-4", command.replace("192.168.1.12", second.address))
    assert all(each in said for each in ("1 may fail", "the tokens of board-1 are revoked")), said
    assert is_refused(agent, boards["board-4"])
    second.pull_the_plug()
    shoal("append diary on_the_replacement '{}'", boards["board-4"])
    assert len(re.findall(r"\w+_the_\w+", shoal("read diary", boards["board-4"]))) == 3


def test_no_token_has_crossed_the_network_until_one_is_sent_plainly(token, boards, overheard):
    assert overheard == set()
    board = boards["board-4"]
    board.run(f"SHOAL_TOKEN={token} shoal streams --url http://{boards['board-3'].address}:4589", fails=True)
    patiently(lambda: overheard, equal_to({token.encode()}))
