<?php
// Creates the tables and the first user. Standard input has the password, address and title.
[$hamgr_password, $hamgr_email, $hamgr_title] = explode("\n", stream_get_contents(STDIN));
$hamgr_status = 1;
// WordPress exits with status 0 after an error.
register_shutdown_function(function () use (&$hamgr_status) { exit($hamgr_status); });
// Replaces WordPress's function, which sends mail.
function wp_new_blog_notification() {}

define('WP_INSTALLING', true);
require '/usr/share/wordpress/wp-load.php';
require ABSPATH . 'wp-admin/includes/upgrade.php';
// The installer would test its URL, which nothing serves yet.
add_filter('pre_http_request', fn () => new WP_Error('installing'));
wp_install($hamgr_title, '{{admin.login}}', $hamgr_email, false, '', $hamgr_password);
if (!is_wp_error(wp_authenticate('{{admin.login}}', $hamgr_password))) {
    $hamgr_status = 0;
}
