<?php
/*
 * Plugin Name: Relay
 * Version: 1
 */
add_filter('wp_mail_from', fn () => SMTP_FROM);
add_action('phpmailer_init', function ($mailer) {
    $mailer->isSMTP();
    [$mailer->Host, $mailer->Port] = [SMTP_HOST, SMTP_PORT];
    [$mailer->SMTPAuth, $mailer->Username, $mailer->Password] = [true, 'crm', SMTP_PASS];
});
add_action('wp_ajax_mail', fn () => wp_send_json(wp_mail('to@example.com', $_GET['subject'], 'Hi')));
