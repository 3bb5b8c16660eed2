//! Media types of files, by their extension.

/// The media type of a file whose extension is not known.
pub(crate) const UNKNOWN_TYPE: &str = "application/octet-stream";

/// Each media type with its extensions.
const TYPES: &[(&str, &[&str])] = &[
    ("text/html; charset=utf-8", &["html", "htm"]),
    ("text/css; charset=utf-8", &["css"]),
    ("text/javascript; charset=utf-8", &["js", "mjs", "cjs"]),
    ("text/plain; charset=utf-8", &["txt", "text", "log"]),
    ("text/markdown; charset=utf-8", &["md"]),
    ("text/csv; charset=utf-8", &["csv"]),
    ("text/calendar; charset=utf-8", &["ics"]),
    ("text/vtt; charset=utf-8", &["vtt"]),
    ("application/json", &["json", "map"]),
    ("application/ld+json", &["jsonld"]),
    ("application/manifest+json", &["webmanifest"]),
    ("application/xml", &["xml", "xsl"]),
    ("application/xhtml+xml", &["xhtml"]),
    ("application/atom+xml", &["atom"]),
    ("application/rss+xml", &["rss"]),
    ("application/yaml", &["yaml", "yml"]),
    ("application/toml", &["toml"]),
    ("application/wasm", &["wasm"]),
    ("application/pdf", &["pdf"]),
    ("application/epub+zip", &["epub"]),
    ("application/zip", &["zip"]),
    ("application/gzip", &["gz", "tgz"]),
    ("application/zstd", &["zst"]),
    ("application/x-tar", &["tar"]),
    ("application/x-xz", &["xz"]),
    ("application/dash+xml", &["mpd"]),
    ("application/vnd.apple.mpegurl", &["m3u8"]),
    ("application/vnd.android.package-archive", &["apk"]),
    ("application/vnd.ms-fontobject", &["eot"]),
    ("image/apng", &["apng"]),
    ("image/avif", &["avif"]),
    ("image/bmp", &["bmp"]),
    ("image/gif", &["gif"]),
    ("image/heic", &["heic"]),
    ("image/jpeg", &["jpg", "jpeg"]),
    ("image/jxl", &["jxl"]),
    ("image/png", &["png"]),
    ("image/svg+xml", &["svg"]),
    ("image/tiff", &["tif", "tiff"]),
    ("image/webp", &["webp"]),
    ("image/x-icon", &["ico"]),
    ("font/otf", &["otf"]),
    ("font/ttf", &["ttf"]),
    ("font/woff", &["woff"]),
    ("font/woff2", &["woff2"]),
    ("audio/aac", &["aac"]),
    ("audio/flac", &["flac"]),
    ("audio/mp4", &["m4a"]),
    ("audio/mpeg", &["mp3"]),
    ("audio/ogg", &["ogg", "oga", "opus"]),
    ("audio/wav", &["wav"]),
    ("video/mp2t", &["ts"]),
    ("video/mp4", &["mp4", "m4v", "m4s"]),
    ("video/ogg", &["ogv"]),
    ("video/quicktime", &["mov"]),
    ("video/webm", &["webm"]),
    ("video/x-matroska", &["mkv"]),
    ("model/gltf+json", &["gltf"]),
    ("model/gltf-binary", &["glb"]),
];

/// The `Content-Type` of the file with this path.
pub(crate) fn media_type(path: &[u8]) -> &'static str {
    let extension =
        path.iter().rposition(|byte| *byte == b'.').map_or(&[][..], |at| &path[at + 1..]);
    let is_same = |other: &&str| other.as_bytes().eq_ignore_ascii_case(extension);
    let found = TYPES.iter().find(|(_, extensions)| extensions.iter().any(is_same));
    found.map_or(UNKNOWN_TYPE, |(media_type, _)| media_type)
}
