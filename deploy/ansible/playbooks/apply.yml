---
- name: Create and change the declared volumes, shares and other objects
  hosts: blockd[0]
  become: true
  gather_facts: false
  tasks:
    - name: Apply blockd_objects
      blockd.cluster.apply:
        objects: "{{ blockd_objects }}"
