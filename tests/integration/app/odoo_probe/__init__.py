"""An Odoo module that gives the tests `Product.probe` and `Product.break_code`."""

import json
import os
import socket
import time

from odoo import http, models


class IrHttp(models.AbstractModel):
    _inherit = "ir.http"

    @classmethod
    def _dispatch(cls, endpoint):
        if os.path.exists("/etc/broken-code"):
            raise RuntimeError("the code is broken")
        return super()._dispatch(endpoint)


class Probe(http.Controller):
    @http.route("/probe", auth="none", csrf=False, save_session=False, max_content_length=2**30)
    def probe(self, seconds, padding, status):
        began = time.monotonic()
        request = http.request.httprequest
        received = len(request.get_data())
        time.sleep(float(seconds))
        report = {
            "node": socket.gethostname(),
            "client": request.remote_addr,
            "received": received,
            "began": began,
            "ended": time.monotonic(),
        }
        return http.Response(json.dumps(report) + " " * int(padding), status=int(status))
