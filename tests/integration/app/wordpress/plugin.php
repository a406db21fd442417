<?php
// Uses what CiviCRM and most PHP applications do: PHP's own sessions, and the scheduler.

add_action('wp_login', function ($login) {
    session_start();
    $_SESSION['login'] = $login;
});

add_filter('rest_pre_dispatch', function ($result) {
    session_start();
    return isset($_SESSION['login']) ? $result : new WP_Error('session', 'The session is lost.');
});

add_action('wp_ajax_start_task', fn () => wp_send_json(
    wp_schedule_single_event(time(), 'run_task', [$_GET['name']])
));
add_action('run_task', fn ($name) => add_option("task_$name", PHP_SAPI));
add_action('wp_ajax_task_runner', fn () => wp_send_json(get_option("task_{$_GET['name']}")));
