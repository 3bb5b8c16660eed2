<?php
// Responds with its own name, a digest of the request body, and its parameters.
header('X-Script: ' . substr(__FILE__, strlen($_SERVER['DOCUMENT_ROOT'])));
if (isset($_GET['status'])) {
    http_response_code((int) $_GET['status']);
}
if (isset($_GET['log'])) {
    error_log($_GET['log']);
}
if (isset($_GET['repeat'])) {
    exit(str_repeat('0123456789', (int) $_GET['repeat']));
}
if (isset($_GET['crash'])) {
    echo 'begun';
    flush();
    posix_kill(getmypid(), 9);
}

$body = file_get_contents('php://input');
echo 'BODY=', strlen($body), ' ', md5($body), "\n";

ksort($_SERVER);
foreach (array_filter($_SERVER, 'is_string') as $name => $value) {
    echo "$name=$value\n";
}
