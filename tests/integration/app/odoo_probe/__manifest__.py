{  # noqa: B018 - Odoo evaluates this expression
    "name": "Probe",
    "author": "hamgr",
    "license": "Other OSI approved licence",
    "depends": ["web"],
    "auto_install": True,
}
