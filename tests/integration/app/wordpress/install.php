<?php
// Does what the installer in the browser does. The argument is the administrator's password.
function wp_new_blog_notification() {}

define('WP_INSTALLING', true);
define('WP_SITEURL', 'https://crm.example.com');
require '/usr/share/wordpress/wp-load.php';
require ABSPATH . 'wp-admin/includes/upgrade.php';
add_filter('pre_http_request', fn () => new WP_Error('installing'));
wp_install('Blog', 'admin', 'admin@example.com', false, '', $argv[1]);
