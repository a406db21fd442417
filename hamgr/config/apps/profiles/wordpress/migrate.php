<?php
// Does what the page wp-admin/upgrade.php would otherwise ask an administrator to do.
$hamgr_status = 1;
// WordPress exits with status 0 after an error.
register_shutdown_function(function () use (&$hamgr_status) { exit($hamgr_status); });

define('WP_INSTALLING', true);
require '/usr/share/wordpress/wp-load.php';
require ABSPATH . 'wp-admin/includes/upgrade.php';
wp_upgrade();
if (get_option('db_version') == $wp_db_version) {
    $hamgr_status = 0;
}
