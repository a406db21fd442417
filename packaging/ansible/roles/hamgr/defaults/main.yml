---
# docs/how-to/ansible.md describes the variables.
hamgr_group: hamgr
hamgr_node: "{{ inventory_hostname }}"
hamgr_package: hamgr
hamgr_timing: virtual-machine
hamgr_allow_removal: false
hamgr_wait: 300
