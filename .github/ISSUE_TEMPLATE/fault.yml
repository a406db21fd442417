name: Report a fault
description: hamgr did something wrong, or the manual is wrong. Not for vulnerabilities.
body:
  - type: markdown
    attributes:
      value: |
        **Do not report a vulnerability here.** Follow [SECURITY.md](../blob/HEAD/SECURITY.md).

        **Everything in this issue is public, and a file is public as soon as you attach it.**
        Never attach `hamgr.bundle`, the cluster key or other files from `/etc/hamgr`. They can
        give root access to every node.
  - type: textarea
    id: fault
    attributes:
      label: What happened, and what did you expect?
      description: Include the commands that you ran, their output, and the time of the fault.
    validations:
      required: true
  - type: input
    id: versions
    attributes:
      label: Versions
      description: The output of `hamgr --version`, the distribution, and the database if any.
    validations:
      required: true
  - type: textarea
    id: archive
    attributes:
      label: Diagnostic archive
      description: >
        Run `hamgr doctor --archive diagnostics.tar.gz` as root on any node, and attach the file.
        Add `--hours` if the fault is older than a day. **Read the archive first.** hamgr removes
        the secrets that it knows, but not host names, addresses, user names, or a secret that one
        of your scripts has printed. If you cannot share the archive, say so.
    validations:
      required: true
  - type: checkboxes
    id: secrets
    attributes:
      label: Secrets
      options:
        - label: I have checked that my text and files contain no password, key or token.
          required: true
