"""Installs a plugin with the forms of WordPress's web interface."""

import html
import io
import re
import zipfile

from tests.integration.app.users import Browser


def plugin_code(name: str, expression: str) -> str:
    """Return a plugin that answers `/?NAME` with the value of a PHP expression."""
    return f"<?php\n/* Plugin Name: {name} */\nif (isset($_GET['{name}'])) die({expression});\n"


def upload_plugin(browser: Browser, name: str, expression: str) -> None:
    """Upload and activate `plugin_code`. The administrator must have logged in."""
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        archive.writestr(f"{name}/{name}.php", plugin_code(name, expression))
    form = browser.request("/wp-admin/plugin-install.php?tab=upload").decode()
    nonce = re.findall(r'name="_wpnonce" value="(\w+)"', form)[0]
    part = "--next-part\r\nContent-Disposition: form-data; name="
    head = f'{part}"_wpnonce"\r\n\r\n{nonce}\r\n{part}"pluginzip"; filename="{name}.zip"\r\n\r\n'
    body = head.encode() + content.getvalue() + b"\r\n--next-part--\r\n"
    headers = {"Content-Type": "multipart/form-data; boundary=next-part"}
    page = browser.request("/wp-admin/update.php?action=upload-plugin", body, headers).decode()
    link = re.search(r'href="(plugins.php\?action=activate[^"]+)"', page)
    assert link, re.findall("<p>.*?</p>", page)
    browser.request(f"/wp-admin/{html.unescape(link[1])}")
