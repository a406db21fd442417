"""`hamgr web`: the HTTP API and the dashboard, in an unprivileged process.

Routes, pages and `monitoring` belong here. The judgement of health belongs in `status`, and changes
to the cluster in `admin`.
"""
