---
- name: Create a private directory in memory
  ansible.builtin.tempfile:
    path: /run
    prefix: hamgr-ansible.
    state: directory
  register: hamgr_directory
  changed_when: false
  check_mode: false

- name: Validate the configuration and add the keys of hamgr init
  ansible.builtin.shell:
    cmd: >-
      cat >hamgr_config &&
      hamgr config show --completed --timing {{ hamgr_timing | quote }} hamgr_config >hamgr.toml
    chdir: "{{ hamgr_work }}"
    stdin: "{{ hamgr_config }}"
  changed_when: false
  check_mode: false
