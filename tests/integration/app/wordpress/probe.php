<?php
// Gives the tests `Product.probe` and `Product.break_code`.

// A changed PHP file would take effect only when the opcode cache looks at it again.
if (file_exists('/etc/broken-code')) {
    throw new Error('The code is broken.');
}

if (str_starts_with($_SERVER['REQUEST_URI'] ?? '', '/probe?')) {
    $began = hrtime(true) / 1e9;
    $received = stream_copy_to_stream(fopen('php://input', 'r'), fopen('/dev/null', 'w'));
    usleep((int) ($_GET['seconds'] * 1e6));
    http_response_code((int) $_GET['status']);
    echo json_encode([
        'node' => gethostname(),
        'client' => $_SERVER['REMOTE_ADDR'],
        'received' => $received,
        'began' => $began,
        'ended' => hrtime(true) / 1e9,
    ]);
    exit(str_repeat(' ', (int) $_GET['padding']));
}
