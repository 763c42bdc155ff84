//! Explains a mount that was refused because this user may not open `/dev/fuse`, as in many containers.

use std::fs::OpenOptions;
use std::io::ErrorKind;

/// Advice on getting access to `/dev/fuse`. `None` if the device can be opened.
pub fn access_advice() -> Option<&'static str> {
    let error = OpenOptions::new().read(true).write(true).open("/dev/fuse").err()?;
    Some(match error.kind() {
        ErrorKind::NotFound => {
            "there is no /dev/fuse: `modprobe fuse` makes it; a container gets it with `--device /dev/fuse`"
        }
        ErrorKind::PermissionDenied => {
            "this user may not open /dev/fuse: `chmod 666 /dev/fuse`, run by root, lets everybody mount"
        }
        _ => return None,
    })
}
