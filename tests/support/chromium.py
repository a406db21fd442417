"""Debian's Chromium under Selenium."""

import os
import shutil

from selenium.webdriver import Chrome, ChromeOptions, ChromeService

OFFLINE_FLAGS = (
    "--headless",
    "--hide-scrollbars",
    "--disable-extensions",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
)


def headless_chromium(*flags: str) -> Chrome:
    """Start a browser in the calling thread's network namespace. Use it as a context manager."""
    options = ChromeOptions()
    options.binary_location = shutil.which("chromium") or ""
    for flag in (*OFFLINE_FLAGS, *flags, *(["--no-sandbox"] if os.geteuid() == 0 else [])):
        options.add_argument(flag)
    # Both default limits are too short for a busy machine.
    options.add_argument("--ipc-connection-timeout=300")
    options.add_experimental_option("browserStartupTimeout", 300_000)
    return Chrome(options, ChromeService(shutil.which("chromedriver")))
