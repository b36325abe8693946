# Entry checksums for other compiled modules.

from libc.stdint cimport uint32_t, uint64_t

# Returns the checksum of the entry at `index`, which ends at the data offset `end` of its file. `mark` is its sync
# mark; see storage/log/checksum_segment.py.
cdef uint32_t entry_checksum(
    const unsigned char *entry, size_t size, uint64_t index, uint64_t end, uint32_t mark
) noexcept nogil
