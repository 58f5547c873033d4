/* SPDX-License-Identifier: GPL-2.0-or-later */
/* A file that has sent a changing command is a use of that disk until it is closed.  One file can be a use of several
 * disks, so it has numbered slots in the table "uses".  They are filled from 0 on, and emptied only at its close. */
#ifndef RAW_USES_H
#define RAW_USES_H

#include "writers.h"

#define MOST_SLOTS 4096

/* The address of a file, as a number that the verifier lets us calculate with. */
static __always_inline __u64 address_of(struct file *file)
{
	__u64 address = 0;

	bpf_probe_read_kernel(&address, sizeof(address), &file);
	return address;
}

/* Slot 0 is where an open is counted.  The other keys are odd, so no file has such an address. */
static __always_inline __u64 slot_key(__u64 file, __u32 slot)
{
	return slot ? file << 16 | slot << 1 | 1 : file;
}

enum { NOT_COUNTED = 0, WAS_COUNTED = 1, NEWLY_COUNTED = 2 };

struct slot_search {
	__u64 file;
	struct enf_use use; /* without flags, it is only looked for */
	long result;
};

static long try_slot(__u32 slot, struct slot_search *search)
{
	__u64 key = slot_key(search->file, slot);
	struct enf_use *use;

	if (search->use.flags && !bpf_map_update_elem(&uses, &key, &search->use, BPF_NOEXIST)) {
		search->result = NEWLY_COUNTED;
		return 1;
	}
	use = bpf_map_lookup_elem(&uses, &key);
	if (!use)
		return 1; /* the end of its slots, or the table is full */
	if (use->dev != search->use.dev || !(use->flags & ENF_USE_COMMANDS))
		return 0;
	search->result = WAS_COUNTED;
	return 1;
}

/* Looks for the slot of a disk.  With "flags", it fills a new one if there is none; the caller has raised the ledger's count
 * for that.  Not static, as note_change(). */
__noinline int find_slot(__u64 file, __u32 dev, __u32 flags)
{
	struct slot_search search = { .file = file, .use = { .dev = dev, .mode = BLK_OPEN_WRITE, .flags = flags } };
	struct enf_writers *w = flags ? writers_of(dev) : NULL;

	search.use.since_ns = bpf_ktime_get_boot_ns();
	search.use.tgid = bpf_get_current_pid_tgid() >> 32;
	search.use.flags |= w ? ENF_USE_WRITER : 0;
	bpf_loop(MOST_SLOTS, try_slot, &search, 0);
	if (w && search.result == NEWLY_COUNTED) {
		__sync_fetch_and_add(&w->files, 1);
		note_change(dev, 1);
	}
	return search.result;
}

/* True for the slot of a disk that is gone.  It counts nothing, and only leads to the slots behind it. */
static __always_inline bool is_void(const struct enf_use *use)
{
	return use->flags & ENF_USE_COMMANDS && !use->since_ns;
}

/* Makes a slot void.  True for the one caller who has done that, and so takes its count back.  "seen": a copy of it. */
static __always_inline bool make_void(struct enf_use *use, const struct enf_use *seen)
{
	if (!seen->since_ns || __sync_val_compare_and_swap(&use->since_ns, seen->since_ns, 0) != seen->since_ns)
		return false;
	use->dev = 0;
	return true;
}

#endif
