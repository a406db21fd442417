---
argument_specs:
  main:
    short_description: Install hamgr, create or join its cluster, and apply the configuration
    options:
      hamgr_config:
        description: The text of the configuration, as for `hamgr init --from-file`.
        type: str
        required: true
