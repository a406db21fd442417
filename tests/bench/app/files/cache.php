<?php
// Reads 150 cache files in each request of a user who has the cookie "cache". Half of them are
// where the caching plugins keep theirs, and half among the uploads, where CiviCRM keeps its
// compiled templates. A missing file is generated again.

add_action('init', function () {
    if (empty($_COOKIE['cache'])) {
        return;
    }
    for ($number = 0; $number < 150; $number++) {
        $directory = WP_CONTENT_DIR . ($number % 2 ? '/cache/bench' : '/uploads/civicrm/templates_c/en_US');
        if (@file_get_contents("$directory/$number") === false) {
            wp_mkdir_p($directory);
            if (!file_put_contents("$directory/$number", random_bytes(4000))) {
                throw new Error("Cannot write to $directory.");
            }
        }
    }
});
