---
- name: Check the package and the host
  ansible.builtin.import_role:
    name: blockd.cluster.blockd_package
    tasks_from: check

- name: Check that a single member is being upgraded
  ansible.builtin.assert:
    that:
      - ansible_play_batch | length == 1
      - blockd_package_host.member
    fail_msg: "The host must be in the cluster, and the play must have `serial: 1`."
    quiet: true

# This also runs if the versions are equal, because two development builds may differ in their formats.
- name: Ask the package whether it can read the host's state
  check_mode: false
  block:
    - name: Create a temporary file
      ansible.builtin.tempfile:
        suffix: .deb
      register: blockd_upgrade_probe
      changed_when: false

    - name: Copy the package to the temporary file
      ansible.builtin.copy:
        src: "{{ blockd_package_file }}"
        dest: "{{ blockd_upgrade_probe.path }}"
        mode: "0600"
      changed_when: false

    - name: Check the format of the state
      ansible.builtin.command:
        argv:
          - sh
          - -ec
          - 'script=$(dpkg-deb --info "$0" preinst); sh -c "$script" preinst upgrade'
          - "{{ blockd_upgrade_probe.path }}"
      changed_when: false

  always:
    - name: Delete the temporary file
      ansible.builtin.file:
        path: "{{ blockd_upgrade_probe.path }}"
        state: absent
      changed_when: false
      when: blockd_upgrade_probe.path is defined

- name: Upgrade the host
  when: blockd_package_host.version != blockd_package_version
  block:
    - name: Wait until the cluster is healthy and the host can be stopped
      blockd.cluster.health:
        accept: "{{ blockd_upgrade_accept }}"
        ok_to_stop: >-
          {{ blockd_upgrade_node if blockd_package_host.has_node and not blockd_upgrade_allow_interruption | bool else '' }}
        timeout: "{{ blockd_upgrade_timeout }}"

    - name: Restart the host with the new version
      block:
        - name: Turn maintenance on
          ansible.builtin.command:
            argv: [blockctl, host, maintenance, "on", "{{ blockd_upgrade_node }}"]
          changed_when: true
          when: blockd_package_host.has_node

        - name: Install the new package
          ansible.builtin.import_role:
            name: blockd.cluster.blockd_package
            tasks_from: install

        # The cluster does not restart a host that is in maintenance. The NBD socket stays open.
        - name: Restart the daemons
          ansible.builtin.command:
            argv: [/usr/libexec/blockd/upgrade, restart]
          changed_when: true

        - name: Check that no daemon still runs the old program
          ansible.builtin.command:
            argv:
              - sh
              - -ec
              - '[ "/proc/$(systemctl show --value --property MainPID "$0")/exe" -ef "/usr/bin/$0" ]'
              - "{{ item }}"
          loop: "{{ ['metad'] + (['blockd'] if blockd_package_host.has_node else []) }}"
          changed_when: false

        # It restarts beside blockd, so it may be a little later. The administrator may have masked it.
        - name: Wait for the new backup daemon
          ansible.builtin.command:
            argv:
              - sh
              - -ec
              - >-
                [ "$(systemctl show --value --property LoadState "$0")" != loaded ]
                || [ "/proc/$(systemctl show --value --property MainPID "$0")/exe" -ef "/usr/bin/$0" ]
              - blockd-backup
          register: blockd_upgrade_backup_daemon
          until: blockd_upgrade_backup_daemon.rc == 0
          retries: 100
          delay: 1
          changed_when: false
          when: blockd_package_host.has_node and not ansible_check_mode

        # Mounting a large drive may take longer than `down_out`, after which its replicas would be rebuilt elsewhere.
        - name: Wait until the host's drives serve again
          blockd.cluster.health:
            accept: "{{ blockd_upgrade_accept + ['HOST_MAINTENANCE'] }}"
            timeout: "{{ blockd_upgrade_timeout }}"
          when: blockd_package_host.has_node

      # After a failure too, so that the cluster rebuilds the replicas of a node that stays down.
      always:
        - name: Turn maintenance off
          ansible.builtin.command:
            argv: [blockctl, host, maintenance, "off", "{{ blockd_upgrade_node }}"]
          changed_when: true
          when: blockd_package_host.has_node

- name: Wait until the cluster is healthy
  blockd.cluster.health:
    accept: "{{ blockd_upgrade_accept }}"
    timeout: "{{ blockd_upgrade_timeout }}"
