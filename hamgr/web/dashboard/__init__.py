"""The pages of the dashboard. They present the status, the event log and the operations."""
