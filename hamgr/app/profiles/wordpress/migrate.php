<?php
// Does what the page wp-admin/upgrade.php would otherwise ask an administrator to do.
$hamgr_status = 1;
// WordPress exits with status 0 after an error.
register_shutdown_function(function () use (&$hamgr_status) { exit($hamgr_status); });

define('WP_INSTALLING', true);
require '/usr/share/wordpress/wp-load.php';
require ABSPATH . 'wp-admin/includes/upgrade.php';
wp_upgrade();
// WordPress records the new version even if the database has refused a statement. It expects that
// of queries for missing tables, and of changes to indexes, without which it still works.
foreach ($EZSQL_ERROR ?? [] as $hamgr_error) {
    $hamgr_query = trim($hamgr_error['query'] ?? '');
    if (!preg_match('/^(SELECT|SHOW|DESC|ALTER TABLE \S+ (ADD|DROP) (\w+ )?(INDEX|KEY)\b)/i', $hamgr_query)) {
        die(preg_replace('/\s+/', ' ', "{$hamgr_error['error_str']}, in: $hamgr_query"));
    }
}
if (get_option('db_version') == $wp_db_version) {
    $hamgr_status = 0;
}
