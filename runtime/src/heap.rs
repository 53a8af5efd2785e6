//! The heap of this process.

/// Returns the free pages of the heap to the kernel. glibc keeps all that lie below an allocation in use.
pub fn release_free_memory() {
    // SAFETY: it takes no pointer, and locks each arena that it changes.
    unsafe { libc::malloc_trim(0) };
}
