//! The executor thread: startup and request handling.

use std::collections::HashMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::rc::Rc;

use glommio::io::{DmaFile, OpenOptions};
use glommio::{LocalExecutorBuilder, Placement};

use super::{Aligned, Outcome, Request, Started, Work};

/// Runs the executor on this thread until all request senders are dropped.
pub(super) fn run(work: &flume::Receiver<Request>, started: &Started) {
    match LocalExecutorBuilder::new(Placement::Unbound).name("storage-bulk").make() {
        Ok(executor) => {
            // `Ring::start` is waiting for this message.
            let _ = started.send(Ok(()));
            executor.run(serve(work));
        }
        Err(error) => drop(started.send(Err(error.to_string()))),
    }
}

/// Serves requests until the channel closes.
async fn serve(requests: &flume::Receiver<Request>) {
    let mut files: HashMap<u64, Rc<DmaFile>> = HashMap::new();
    while let Ok(request) = requests.recv_async().await {
        match request {
            Request::Open { number, path } => match open(&path).await {
                Ok(file) => drop(files.insert(number, file)),
                Err(error) => {
                    tracing::warn!(%error, path = %path.display(), "using blocking I/O");
                }
            },
            Request::Work { number, work, response } => {
                // If the file is not open, dropping the sender makes the caller do the I/O.
                let Some(file) = files.get(&number).cloned() else { continue };
                glommio::spawn_local(async move {
                    let outcome = execute_io(&file, work).await.unwrap_or_else(|error| {
                        tracing::debug!(%error, "repeating a request with blocking I/O");
                        Outcome::Failed
                    });
                    // The caller may have timed out.
                    let _ = response.send(outcome);
                })
                .detach();
            }
            Request::Close { number } => {
                if let Some(file) = files.remove(&number) {
                    // Requests in flight keep the file open.
                    let _ = file.close_rc().await;
                }
            }
        }
    }
}

async fn open(path: &Path) -> io::Result<Rc<DmaFile>> {
    check_process(path)?;
    let major = rustix::fs::major(std::fs::metadata(path)?.dev());
    check_device(Path::new(&format!("/sys/dev/block/{major}:0")))?;
    disable_polling(path).await?;
    let file = OpenOptions::new().read(true).write(true).dma_open(path).await;
    file.map(Rc::new).map_err(io::Error::from)
}

/// Checks that the process has spare descriptors and may call `statfs`. glommio needs both to open
/// a file, and panics without them.
fn check_process(path: &Path) -> io::Result<()> {
    const SPARE_DESCRIPTORS: usize = 16;
    rustix::fs::statfs(path)?;
    let spare = (0..SPARE_DESCRIPTORS).map(|_| std::fs::File::open(path));
    spare.collect::<io::Result<Vec<_>>>().map(drop)
}

/// Keeps glommio from using its `IORING_SETUP_IOPOLL` ring for the device of a file.
///
/// That ring needs a device with poll queues, which few have. Newer kernels accept its requests for
/// any device, but on Linux 6.1 with ext4 they then hang or read nothing. glommio has no setting for
/// this: it tries a polled read on the first file that it opens on a device, and keeps the result.
/// On a file that is only open for writing, that read fails before it reaches the file system.
async fn disable_polling(path: &Path) -> io::Result<()> {
    Ok(OpenOptions::new().write(true).dma_open(path).await?.close().await?)
}

/// Checks the files that glommio reads from a block device's sysfs directory, because glommio
/// panics on any error there. It always uses the device's minor number 0, which can be a partition
/// that lacks these files.
fn check_device(device: &Path) -> io::Result<()> {
    const NUMBERS: [&str; 7] = [
        "rotational",
        "minimum_io_size",
        "optimal_io_size",
        "logical_block_size",
        "physical_block_size",
        "max_sectors_kb",
        "max_segment_size",
    ];
    if !device.try_exists()? {
        return Ok(()); // glommio treats the device as a RAM disk
    }
    let read =
        |name: &str| std::fs::read_to_string(device.join("queue").join(name)).unwrap_or_default();
    let is_complete = NUMBERS.iter().all(|name| read(name).trim().parse::<isize>().is_ok())
        && matches!(read("write_cache").trim(), "write back" | "write through")
        && device.join("slaves").read_dir().is_ok();
    if is_complete {
        Ok(())
    } else {
        Err(io::Error::other(format!("{} does not describe a disk", device.display())))
    }
}

async fn execute_io(file: &DmaFile, work: Work) -> io::Result<Outcome> {
    match work {
        Work::Read { at, len } => {
            let read = file.read_at_aligned(at, len).await.map_err(io::Error::from)?;
            let mut piece = Aligned::new(read.len());
            piece.copy_from_slice(&read);
            Ok(Outcome::Read(piece))
        }
        Work::Write { piece, len, at } => {
            let mut buffer = file.alloc_dma_buffer(len);
            buffer.as_bytes_mut().copy_from_slice(&piece[..len]);
            Ok(Outcome::Written(file.write_at(buffer, at).await?))
        }
    }
}

#[cfg(test)]
mod tests {
    use driver::test_support::has_uring;

    use super::*;

    #[test]
    fn no_request_goes_through_the_polling_ring() {
        if !has_uring() {
            return;
        }
        let path = std::env::temp_dir().join(format!("corelane-{}-polling", std::process::id()));
        std::fs::write(&path, [7; 4096]).unwrap();
        LocalExecutorBuilder::new(Placement::Unbound).make().unwrap().run(async {
            let file = open(&path).await.unwrap();
            let write = Work::Write { piece: Aligned::new(4096).into(), len: 4096, at: 4096 };
            assert!(matches!(execute_io(&file, write).await, Ok(Outcome::Written(4096))));
            let read = execute_io(&file, Work::Read { at: 0, len: 8192 }).await;
            assert!(matches!(read, Ok(Outcome::Read(piece)) if piece[4095..4097] == [7, 0]));
            let stats = glommio::executor().io_stats();
            assert_eq!(stats.main_ring.file_reads(), (1, 8192));
            assert_eq!(stats.main_ring.file_writes(), (1, 4096));
        });
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn a_device_without_a_queue_is_left_to_plain_threads() {
        let folder_without_queue = Path::new(env!("CARGO_MANIFEST_DIR"));
        assert!(check_device(folder_without_queue).is_err());
        assert!(check_device(&folder_without_queue.join("no-such-device")).is_ok());
    }
}
