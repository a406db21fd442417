---
- name: Read the [app] tables
  ansible.builtin.command: hamgr config show --json {{ hamgr_work }}/hamgr.toml
  register: hamgr_tables
  changed_when: false

# `install` leaves an installed application alone. `configure` copies a changed certificate or backup key.
- name: Install and configure the applications
  ansible.builtin.shell:
    cmd: >-
      before=$(hamgr config show --applied) &&
      hamgr app install --yes --name {{ item | quote }} --timeout {{ hamgr_wait | int }} >/dev/null &&
      hamgr app configure --yes {{ item | quote }} --timeout {{ hamgr_wait | int }} >/dev/null &&
      if [ "$before" != "$(hamgr config show --applied)" ]; then echo changed; fi
  loop: "{{ (hamgr_tables.stdout | from_json).config.app | list }}"
  register: hamgr_installed
  changed_when: hamgr_installed.stdout == 'changed'
