---
- name: Copy the package
  ansible.builtin.copy:
    src: "{{ blockd_package_file }}"
    dest: "{{ blockd_package_copy }}"
    mode: "0644"

- name: Install version {{ blockd_package_version }}
  ansible.builtin.apt:
    deb: "{{ blockd_package_copy }}"
  when: not ansible_check_mode and blockd_package_host.share_version | length == 0

- name: Replace blockd together with the share package
  ansible.builtin.import_tasks: share.yml
  vars:
    blockd_package_companions: ["{{ blockd_package_copy }}"]
  when: blockd_package_host.share_version | length > 0
