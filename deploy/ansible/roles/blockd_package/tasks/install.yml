---
- name: Copy the package
  ansible.builtin.copy:
    src: "{{ blockd_package_file }}"
    dest: "{{ blockd_package_copy }}"
    mode: "0644"

- name: Install version {{ blockd_package_version }}
  ansible.builtin.apt:
    deb: "{{ blockd_package_copy }}"
  when: not ansible_check_mode
