---
- name: Install and configure a hamgr cluster
  hosts: "{{ hamgr_group | default('hamgr') }}"
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - hamgr
