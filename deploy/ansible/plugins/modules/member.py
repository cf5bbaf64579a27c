#!/usr/bin/python
DOCUMENTATION = """
module: member
short_description: Create a cluster on this host, or join one
description:
  - Runs C(blockctl cluster init) or C(blockctl cluster join). On a member, these change nothing.
  - No token appears in the result or on a command line.
author: The blockd authors
options:
  token:
    description: Token with which to join a cluster. Either this or O(cluster_name) is required.
    type: str
  cluster_name:
    description: Name of the cluster to create.
    type: str
  name:
    description: Name of the host.
    type: str
    required: true
  address:
    description: Address of this host on the management network.
    type: str
    required: true
  storage_address:
    description: Address of this host for replication, if it differs.
    type: str
  zone:
    description: Failure domain that contains the host.
    type: str
  witness:
    description: Join with metad only.
    type: bool
    default: false
"""

EXAMPLES = """
- name: Create a cluster
  blockd.cluster.member:
    cluster_name: production
    name: node01
    address: 10.0.0.1
"""

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.blockd.cluster.plugins.module_utils import blockctl

OPTIONS = {"name": "--host-name", "address": "--address", "storage_address": "--storage-address", "zone": "--zone"}


def main():
    module = AnsibleModule(
        argument_spec={
            "token": {"type": "str", "no_log": True},
            "cluster_name": {"type": "str"},
            "name": {"type": "str", "required": True},
            "address": {"type": "str", "required": True},
            "storage_address": {"type": "str"},
            "zone": {"type": "str"},
            "witness": {"type": "bool", "default": False},
        },
        required_one_of=[("token", "cluster_name")],
        mutually_exclusive=[("token", "cluster_name")],
        supports_check_mode=True,
    )
    params = module.params
    if module.check_mode:
        module.exit_json(changed=not blockctl.is_member())
    if params["token"] is None:
        args = ["cluster", "init", "--name", params["cluster_name"]]
    else:
        args = ["cluster", "join", "-"] + (["--witness"] if params["witness"] else [])
    args += ["%s=%s" % (option, params[key]) for key, option in OPTIONS.items() if params[key]]
    # The rest of the output is dropped, because that of `init` contains a token.
    module.exit_json(changed=blockctl.run(module, args, stdin=params["token"])["changed"])


if __name__ == "__main__":
    main()
