#!/usr/bin/python
DOCUMENTATION = """
module: info
short_description: Report whether blockd is installed and the host is in a cluster
description: Reads only this host's files, and so works while the cluster is down.
author: The blockd authors
"""

EXAMPLES = """
- name: Examine the host
  blockd.cluster.info:
  register: host
"""

RETURN = """
version:
  description: Version of the package. Empty if it is not completely installed.
  type: str
  returned: always
share_version:
  description: The same for the package blockd-share.
  type: str
  returned: always
member:
  description: Whether metad has a certificate of a cluster.
  type: bool
  returned: always
has_node:
  description: Whether blockd has one too. It has none on a witness, or after an interrupted join.
  type: bool
  returned: always
"""

import os

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.blockd.cluster.plugins.module_utils import blockctl


def installed_version(module, package):
    query = ["dpkg-query", "--show", "--showformat=${db:Status-Status} ${Version}", package]
    state, _, version = module.run_command(query, expand_user_and_vars=False)[1].partition(" ")
    return version if state == "installed" else ""


def main():
    module = AnsibleModule(argument_spec={}, supports_check_mode=True)
    if os.geteuid() != 0:
        module.fail_json(msg="Only root can see whether this host is in a cluster. Set `become: true`.")
    if not module.get_bin_path("dpkg-query"):
        module.fail_json(msg="This collection needs Debian 12 or 13, or Proxmox VE 8 or 9.")
    module.exit_json(
        changed=False,
        version=installed_version(module, "blockd"),
        share_version=installed_version(module, "blockd-share"),
        member=blockctl.is_member(),
        has_node=os.path.exists("/var/lib/blockd/credential.pem"),
    )


if __name__ == "__main__":
    main()
