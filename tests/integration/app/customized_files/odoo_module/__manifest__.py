{  # noqa: B018 - Odoo evaluates this expression
    "name": "Regions",
    "author": "hamgr",
    "license": "Other OSI approved licence",
    "depends": ["crm"],
    "data": ["report.xml"],
}
