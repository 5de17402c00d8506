"""An owner moves the data of a service to another disk, as the manual says."""

import json
import re

from tests.service.guests import TUTORIAL, backed_up, commands, plug_in_the_stick
from tests.support.processes.emulated_board import patiently


def test_the_data_moves_to_a_disk_without_which_the_node_does_not_start(boot):
    pi = boot("with-ssd")
    token = re.search(r"shoal_[0-9a-f]{64}", pi.run(commands(TUTORIAL, "1.")[-1]))[0]

    def shoal(arguments):
        return pi.run(f"SHOAL_TOKEN={token} shoal {arguments}")

    plug_in_the_stick(pi)
    shoal("append diary on_the_card '{}'")
    backed_up(shoal)
    authority = pi.run("cat /etc/shoal/https-ca.pem")

    # A container has no block devices, so a directory stands in.
    mount, move = commands("operate/service.md", "Move the data to another disk")
    pi.run("sudo mkdir /srv/ssd")
    pi.run(re.sub(r"UUID=\S+ (\S+) ext4 [^\"]+", r"/srv/ssd \1 none bind,nofail", mount))
    pi.run(move)
    pi.run("sudo rm -r /var/lib/shoal.old")
    shoal("append diary on_the_ssd '{}'")
    backed_up(shoal)
    assert pi.run("cat /etc/shoal/https-ca.pem") == authority
    assert len(pi.run("sudo sh -c 'ls -d /mnt/backup/shoal-[0-9]*'").split()) == 1

    pi.restart_by(
        "sudo sed -i 's|^/srv/ssd .* none bind|unplugged /mnt/ssd ext4 ro|' /etc/fstab; sudo reboot"
    )
    assert not pi.succeeds("sudo systemctl start shoald")
    assert pi.run("sudo ls -A /mnt/ssd") == ""

    pi.restart_by("sudo sed -i 's|^unplugged .* ro,|/srv/ssd /mnt/ssd none bind,|' /etc/fstab; sudo reboot")
    patiently(lambda: pi.succeeds("systemctl is-active shoald shoal-agent"))
    assert re.findall(r"on_the_\w+", shoal("read diary")) == ["on_the_card", "on_the_ssd"]
    assert "history-forked" not in str(json.loads(shoal("status --json || true")))
