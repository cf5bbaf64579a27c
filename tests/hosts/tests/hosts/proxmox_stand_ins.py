#!/usr/bin/python3
"""Stands in for pvesh and pvesm, and wraps lsblk. The name of the program selects the part."""

import glob
import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

PROGRAM, ARGS = Path(sys.argv[0]).name, sys.argv[1:]
STATE = Path("/etc/pve/state.json")
FIREWALL = "/cluster/firewall/"
SSH = ["/usr/bin/ssh", "-q", "-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null"]


def lsblk():
    """Presents the host's loop devices as SAS disks."""
    listing = json.loads(subprocess.check_output(["/bin/lsblk", *ARGS, *glob.glob("/dev/loop[0-9]*")]))
    for device in listing["blockdevices"]:
        file = Path("/sys/class/block", Path(device["name"]).name, "loop/backing_file").read_text()
        device.update(type="disk", tran="sas", serial=Path(file.strip()).name)
    print(json.dumps(listing))


def on_all_nodes(command, text):
    for node in json.loads(Path("/etc/pve/.members").read_text())["nodelist"]:
        subprocess.run([*SSH, node, command], input=text, text=True, check=True)


def enforce(state):
    """Makes every node drop the packets to blockd's ports that no rule accepts, in both directions."""
    lines = ["flush ruleset", "add table ip pve"]
    for kind, key, field in [("in", "source", "saddr"), ("out", "dest", "daddr")]:
        add = f"add rule ip pve host_{kind}"
        lines.append(f"add chain ip pve host_{kind} {{ type filter hook {kind}put priority 0; }}")
        lines.append(f"{add} {kind[0]}ifname lo accept")
        for rule in state[FIREWALL + "rules"]:
            if (rule["type"], rule["action"], rule.get("enable")) == (kind, "ACCEPT", "1"):
                for peer in state[FIREWALL + "ipset/" + rule[key].removeprefix("+dc/")]:
                    lines.append(f"{add} ip {field} {peer['cidr']} {rule['proto']} dport {rule['dport']} accept")
        lines += [f"{add} {protocol} dport 7400-7444 drop" for protocol in ("tcp", "udp")]
    on_all_nodes("nft -f -", "\n".join(lines) + "\n")


def api():
    state = {"/storage": [], FIREWALL + "ipset": [], FIREWALL + "rules": []}
    if STATE.exists():
        state = json.loads(STATE.read_text())
    verb, path, *rest = ARGS
    if (PROGRAM, verb) == ("pvesm", "add"):
        verb, path, rest = "create", "/storage", ["--type", path, "--storage", *rest]
    options = {key.removeprefix("--"): value for key, value in zip(rest[::2], rest[1::2], strict=True)}
    if verb == "get":
        print(json.dumps(state[path]))
        return
    if (verb, path) == ("set", FIREWALL + "options"):
        config = f"[OPTIONS]\nenable: {options['enable']}\n"
        on_all_nodes("mkdir -p /etc/pve/firewall; cat > /etc/pve/firewall/cluster.fw", config)
    elif verb == "delete":
        path, position = path.rsplit("/", 1)
        del state[path][int(position)]
    else:
        assert verb == "create" and options not in state[path], ARGS
        state[path].insert(0, options)
        if path == FIREWALL + "ipset":
            state[f"{path}/{options['name']}"] = []
    STATE.write_text(json.dumps(state))
    enforce(state)


if PROGRAM == "lsblk":
    lsblk()
elif os.uname().nodename == "node01":
    api()
else:
    # The first node has the only copy of the configuration.
    os.execv(SSH[0], [*SSH, "-n", "node01", shlex.join([PROGRAM, *ARGS])])
