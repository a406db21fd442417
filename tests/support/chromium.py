"""Debian's Chromium under Selenium."""

import os
import shutil

from selenium.webdriver import Chrome, ChromeOptions, ChromeService

OFFLINE_FLAGS = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
)


def headless_chromium() -> Chrome:
    """Start a browser in the calling thread's network namespace. Use it as a context manager."""
    options = ChromeOptions()
    options.binary_location = shutil.which("chromium") or ""
    for flag in (*OFFLINE_FLAGS, *(["--no-sandbox"] if os.geteuid() == 0 else [])):
        options.add_argument(flag)
    return Chrome(options, ChromeService(shutil.which("chromedriver")))
