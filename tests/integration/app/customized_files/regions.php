<?php
/*
 * Plugin Name: Regions
 * Version: 1
 */
register_post_meta('post', 'region', ['single' => true, 'show_in_rest' => true]);
add_action('wp_insert_post', fn ($id) => add_post_meta($id, 'region', DEFAULT_REGION, true));
add_action('wp_ajax_sheet', fn () => exit('Region: ' . get_post_meta($_GET['id'], 'region', true)));
