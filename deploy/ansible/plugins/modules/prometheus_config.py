#!/usr/bin/python
DOCUMENTATION = """
module: prometheus_config
short_description: Add a rule file and a scrape job to the configuration of Prometheus
description:
  - Edits the file in place, because the Prometheus of Debian 12 cannot include scrape jobs from other files.
  - Changes only the lines between its own marker comments, and keeps a backup.
  - Replaces the file only if C(promtool check config) accepts the result.
author: The blockd authors
options:
  path:
    description: The configuration file, which must exist.
    type: path
    required: true
  rule_file:
    description: Entry for C(rule_files). All clusters share it.
    type: str
    required: true
  cluster_id:
    description: Identifies the job among those of other clusters.
    type: str
    required: true
  job:
    description: Entry for C(scrape_configs), as YAML text.
    type: str
    required: true
"""

EXAMPLES = """
- name: Add a cluster
  blockd.cluster.prometheus_config:
    path: /etc/prometheus/prometheus.yml
    rule_file: blockd/rules.yml
    cluster_id: e5f50b8f3b59dbe3abbd53303b96aaa5
    job: "{{ job | to_nice_yaml }}"
"""

RETURN = """
backup_file:
  description: Copy of the previous configuration.
  type: str
  returned: changed
"""

import json
import os
import re
import tempfile

from ansible.module_utils.basic import AnsibleModule


class UnsupportedLayout(Exception):
    """The list cannot be extended line by line."""


def find_list(lines, key):
    """Returns the index of the line that starts the top-level list `key`, and adds that line if necessary."""
    for index, line in enumerate(lines):
        match = re.match(r"""["']?%s["']?\s*:\s*(.*?)\s*(#.*)?$""" % key, line)
        if not match:
            continue
        if match.group(1) in ("[]", "null", "~"):
            lines[index] = key + ":"
        elif match.group(1):
            raise UnsupportedLayout("write `%s` as a list with one `- ` entry per line" % key)
        return index
    lines += ["", key + ":"]
    return len(lines) - 1


def set_entry(lines, key, name, entry):
    """Adds the YAML text `entry` to the list `key`, or replaces the one that was added under the same name."""
    begin, end = ("# %s %s, managed by Ansible" % (word, name) for word in ("BEGIN", "END"))
    start = find_list(lines, key) + 1
    following = next((line for line in lines[start:] if line.strip() and not line.lstrip().startswith("#")), "")
    # All entries of a list must have the same indentation.
    match = re.match(r"( *)-(\s|$)", following)
    indent = match.group(1) if match else "  "

    stripped, stop = [line.strip() for line in lines], start
    if begin in stripped:
        start = stripped.index(begin)
        if end not in stripped[start:]:
            raise UnsupportedLayout("restore the line `%s`" % end)
        stop = stripped.index(end, start) + 1
    first, *rest = entry.splitlines()
    block = [begin, "- " + first] + ["  " + line for line in rest] + [end]
    lines[start:stop] = [indent + line for line in block]


def replace(module, path, text):
    """Validates `text` and makes it the content of `path`. Returns the path of the backup."""
    promtool = module.get_bin_path("promtool", required=True)
    # Relative paths in the configuration start at its directory, so the candidate must be there too.
    descriptor, candidate = tempfile.mkstemp(dir=os.path.dirname(path), prefix=".blockd-")
    module.add_cleanup_file(candidate)
    with open(descriptor, "w", encoding="utf-8") as file:
        file.write(text)
    status, _, error = module.run_command([promtool, "check", "config", candidate])
    if status != 0:
        hint = " If two clusters have the same name, set blockd_monitoring_cluster_label." if "job name" in error else ""
        module.fail_json(msg="%s was not changed, because promtool rejects the result: %s.%s" % (path, error.strip(), hint))
    backup = module.backup_local(path)
    module.atomic_move(candidate, os.path.realpath(path))
    return backup


def main():
    module = AnsibleModule(
        argument_spec={
            "path": {"type": "path", "required": True},
            "rule_file": {"type": "str", "required": True},
            "cluster_id": {"type": "str", "required": True},
            "job": {"type": "str", "required": True},
        },
        supports_check_mode=True,
    )
    params, path = module.params, module.params["path"]
    try:
        with open(path, encoding="utf-8") as file:
            old = file.read().splitlines()
    except OSError as error:
        module.fail_json(msg="%s. Install Prometheus, or set blockd_monitoring_prometheus_config." % error)
    lines = list(old)
    try:
        set_entry(lines, "rule_files", "blockd rules", json.dumps(params["rule_file"]))
        set_entry(lines, "scrape_configs", "blockd cluster " + params["cluster_id"], params["job"])
    except UnsupportedLayout as remedy:
        module.fail_json(msg="Cannot edit %s: %s." % (path, remedy))
    # There is no diff, because the file may contain the passwords of other jobs.
    if lines == old or module.check_mode:
        module.exit_json(changed=lines != old)
    module.exit_json(changed=True, backup_file=replace(module, path, "\n".join(lines) + "\n"))


if __name__ == "__main__":
    main()
