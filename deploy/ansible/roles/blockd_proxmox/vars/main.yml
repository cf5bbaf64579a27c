---
blockd_proxmox_package_copy: /var/cache/apt/archives/{{ blockd_proxmox_package_file | basename }}
# Proxmox VE writes booleans as numbers.
blockd_proxmox_wanted: >-
  {{ dict(blockd_proxmox_options.keys() | zip(blockd_proxmox_options.values()
     | map('string') | map('regex_replace', '^True$', '1') | map('regex_replace', '^False$', '0'))) }}
blockd_proxmox_existing: >-
  {{ blockd_proxmox_storages.stdout | from_json | selectattr('storage', 'eq', blockd_proxmox_storage) | first | default({}) }}
# Lists such as content and nodes come back in any order.
blockd_proxmox_changes: >-
  {%- set changes = [] -%}
  {%- for key, value in blockd_proxmox_wanted.items()
      if value.split(',') | sort != (blockd_proxmox_existing.get(key, '') | string).split(',') | sort -%}
  {%-   set _ = changes.extend(['--' ~ key, value]) -%}
  {%- endfor -%}
  {{ changes }}
blockd_proxmox_hosts: >-
  {{ ansible_play_hosts | map('extract', hostvars) | selectattr('blockd_proxmox_pvesm.stat.exists')
     | map(attribute='inventory_hostname') }}
