---
- name: Check the package file
  ansible.builtin.assert:
    that:
      - blockd_proxmox_package_file | basename is match('blockd-pve_[0-9][^_]*_all[.]deb$')
      - blockd_proxmox_package_file is file
    fail_msg: blockd_proxmox_package_file must be a file on the controller that is named blockd-pve_VERSION_all.deb.
    quiet: true

- name: Look for Proxmox VE
  ansible.builtin.stat:
    path: /usr/sbin/pvesm
  register: blockd_proxmox_pvesm

- name: Set up the host
  when: blockd_proxmox_pvesm.stat.exists
  block:
    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ blockd_proxmox_package_file }}"
        dest: "{{ blockd_proxmox_package_copy }}"
        mode: "0644"
      register: blockd_proxmox_copy

    - name: Install the plugin
      ansible.builtin.apt:
        deb: "{{ blockd_proxmox_package_copy }}"
      when: not (ansible_check_mode and blockd_proxmox_copy.changed)

    # The package has done this once, but an upgrade of LVM may have replaced the file.
    - name: Exclude blockd's devices from LVM's scans
      ansible.builtin.command: /usr/libexec/blockd-pve/lvm-filter add
      register: blockd_proxmox_lvm
      changed_when: blockd_proxmox_lvm.stdout | length > 0

- name: Configure the storage
  # All nodes of a Proxmox VE cluster share the configuration.
  when: inventory_hostname == blockd_proxmox_hosts | first | default('')
  block:
    - name: Open blockd's ports in the firewall
      ansible.builtin.command: blockctl proxmox firewall --format json
      register: blockd_proxmox_firewall
      changed_when:
        - blockd_proxmox_firewall.stdout | default('') | length > 0
        - (blockd_proxmox_firewall.stdout | from_json).changed

    - name: List the storages
      ansible.builtin.command: pvesh get /storage --output-format json
      register: blockd_proxmox_storages
      changed_when: false
      check_mode: false

    - name: Check that no other storage has the ID
      ansible.builtin.assert:
        that: blockd_proxmox_existing.type | default('blockd') == 'blockd'
        fail_msg: The storage {{ blockd_proxmox_storage }} exists with another type. Set blockd_proxmox_storage.
        quiet: true

    - name: Add the storage
      ansible.builtin.command:
        argv: "{{ ['pvesm', 'add', 'blockd', blockd_proxmox_storage] + blockd_proxmox_changes }}"
      changed_when: true
      when: blockd_proxmox_existing | length == 0

    - name: Update the options of the storage
      ansible.builtin.command:
        argv: "{{ ['pvesm', 'set', blockd_proxmox_storage] + blockd_proxmox_changes }}"
      changed_when: true
      when: blockd_proxmox_existing | length > 0 and blockd_proxmox_changes | length > 0
