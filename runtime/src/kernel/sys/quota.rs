//! System calls for project quotas: a file's project ID and a project's limit. Uses the XFS form of quotactl(2), which
//! ext4 also supports.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use super::check_syscall_result;

/// The inode flag that makes new files inherit the quota project of their directory.
const PROJECT_INHERIT: u32 = 0x200;
/// `PRJQUOTA`, the quotactl(2) quota type for project quotas.
const PROJECT_QUOTA_TYPE: i32 = 2;
/// The sector size in bytes, the unit of quota space.
const SECTOR: u64 = 512;

/// The kernel's `struct fsxattr`, which holds a file's project ID and flags.
#[repr(C)]
#[derive(Default)]
struct Attributes {
    flags: u32,
    extent_size: u32,
    extents: u32,
    project: u32,
    copy_extent_size: u32,
    padding: [u8; 8],
}

/// The kernel's `struct fs_disk_quota`, which holds a project's limits and usage.
#[repr(C)]
#[derive(Default)]
struct Quota {
    version: i8,
    flags: i8,
    fields: u16,
    id: u32,
    space_hard: u64,
    space_soft: u64,
    files_hard: u64,
    files_soft: u64,
    space_used: u64,
    files_used: u64,
    /// The remaining fields of the kernel's `struct fs_disk_quota`, which skep does not use: grace timers, warning counts and real-time
    /// device limits.
    rest: [u64; 7],
}

/// A project quota command; the values are from <linux/dqblk_xfs.h>.
#[derive(Clone, Copy)]
enum QuotaCommand {
    GetQuota = 3,
    SetLimits = 4,
    GetState = 5,
}

fn quotactl<T>(quota_command: QuotaCommand, device: &CStr, id: u32, data: &mut T) -> io::Result<()> {
    let command = ((i32::from(b'X') << 8) + quota_command as i32) << 8 | PROJECT_QUOTA_TYPE;
    // SAFETY: the path is NUL-terminated, and the callers in this file guarantee that `data` is large enough for the command to read or
    // write.
    let return_code =
        unsafe { libc::quotactl(command, device.as_ptr(), id as libc::c_int, std::ptr::from_mut(data).cast()) };
    check_syscall_result(return_code.into())?;
    Ok(())
}

/// Whether the file system on a block device enforces project quotas.
pub(crate) fn is_project_quota_enforced(device: &CStr) -> bool {
    const COUNTED_AND_ENFORCED: u16 = 1 << 4 | 1 << 5;
    // This buffer is larger than `struct fs_quota_stat`. The struct's flags are in the second `u16`.
    let mut quota_state = [0u16; 64];
    quotactl(QuotaCommand::GetState, device, 0, &mut quota_state).is_ok()
        && quota_state[1] & COUNTED_AND_ENFORCED == COUNTED_AND_ENFORCED
}

/// Whether a quota project has limits or files.
pub(crate) fn is_project_in_use(device: &CStr, project_id: u32) -> bool {
    let mut quota = Quota::default();
    quotactl(QuotaCommand::GetQuota, device, project_id, &mut quota).is_ok()
        && [quota.space_hard, quota.space_soft, quota.space_used, quota.files_used] != [0; 4]
}

/// Sets a project's disk space limit; 0 means unlimited.
pub(crate) fn set_project_limit(device: &CStr, project_id: u32, limit_bytes: u64) -> io::Result<()> {
    const VERSION: i8 = 1;
    const PROJECT_QUOTA_FLAG: i8 = 2;
    const SOFT_AND_HARD_BLOCK_LIMITS: u16 = 1 << 2 | 1 << 3;
    let sectors = limit_bytes.div_ceil(SECTOR);
    let mut quota = Quota {
        version: VERSION,
        flags: PROJECT_QUOTA_FLAG,
        fields: SOFT_AND_HARD_BLOCK_LIMITS,
        id: project_id,
        space_hard: sectors,
        space_soft: sectors,
        ..Quota::default()
    };
    quotactl(QuotaCommand::SetLimits, device, project_id, &mut quota)
}

/// The project ID that new files in a directory inherit.
pub(crate) fn inherited_project_id(directory: BorrowedFd<'_>) -> io::Result<Option<u32>> {
    let attributes = read_fsxattr(directory)?;
    Ok((attributes.flags & PROJECT_INHERIT != 0).then_some(attributes.project))
}

/// Assigns a directory, and everything created in it from now on, to a project.
pub(crate) fn set_project(directory: BorrowedFd<'_>, project_id: u32) -> io::Result<()> {
    // `FS_IOC_FSSETXATTR`
    const SET: libc::c_ulong = 0x401c_5820;
    let mut attributes = read_fsxattr(directory)?;
    attributes.flags |= PROJECT_INHERIT;
    attributes.project = project_id;
    // SAFETY: the call reads a struct fsxattr, which outlives it.
    check_syscall_result(unsafe { libc::ioctl(directory.as_raw_fd(), SET, &raw const attributes) }.into())?;
    Ok(())
}

fn read_fsxattr(file: BorrowedFd<'_>) -> io::Result<Attributes> {
    // `FS_IOC_FSGETXATTR`
    const GET: libc::c_ulong = 0x801c_581f;
    let mut attributes = Attributes::default();
    // SAFETY: the call writes a struct fsxattr, which outlives it.
    check_syscall_result(unsafe { libc::ioctl(file.as_raw_fd(), GET, &raw mut attributes) }.into())?;
    Ok(attributes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The kernel would write past the end of a smaller struct.
    #[test]
    fn quota_struct_sizes_match_kernel_abi() {
        assert_eq!((size_of::<Attributes>(), size_of::<Quota>()), (28, 112));
    }
}
