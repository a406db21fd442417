"""A company's own module, with a field, a report and an option."""

from odoo import fields, models
from odoo.tools import config


class Lead(models.Model):
    _inherit = "crm.lead"

    region = fields.Char(default=lambda _: config.get("default_region"))
