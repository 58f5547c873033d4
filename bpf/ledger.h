/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Ledger: what is in use, so that a lease outlives the use.  Counted by struct file, in hooks that cannot be skipped. */
#ifndef LEDGER_H
#define LEDGER_H

#include "raw_uses.h"
#include "verdict.h"

static __always_inline void report_use(__u32 kind, __u32 dev, __u32 mode, __u64 file, bool holder, bool wakes)
{
	struct enf_event *e = new_event(kind);

	if (!e)
		return; /* counted as lost; user space reads the ledger itself, an event only wakes it */
	e->dev = dev;
	e->mode = mode;
	e->object = file;
	e->flags = holder ? ENF_EVENT_HOLDER : 0;
	bpf_ringbuf_submit(e, wakes ? BPF_RB_FORCE_WAKEUP : BPF_RB_NO_WAKEUP);
}

/* A path that is down cannot be opened, so the daemon cannot write its cache back.  It must know whether there is anything
 * to write.  The entry goes first: then a close that finds nothing cannot undo what a later close has found. */
static __always_inline void note_unwritten(struct file *file, __u32 dev)
{
	__u32 any = 0;

	bpf_map_delete_elem(&unwritten, &dev);
	if (BPF_CORE_READ(file, f_mapping, i_pages.xa_flags) & XA_ANY_MARK)
		bpf_map_update_elem(&unwritten, &dev, &any, BPF_ANY);
}

/* Takes back the count of a file whose open has not been permitted as a use. */
static __always_inline void forget_file(struct file *file, __u32 dev)
{
	struct enf_ledger *l = bpf_map_lookup_elem(&ledger, &dev);
	__u64 key = (__u64)file;

	if (!l || bpf_map_delete_elem(&uses, &key))
		return; /* it was not counted */
	__sync_fetch_and_add(&l->uses, -1);
	__sync_fetch_and_add(&l->unpermitted, -1);
}

static __always_inline bool is_unguarded(__u32 dev)
{
	struct enf_guard *g = bpf_map_lookup_elem(&guard, &dev);

	return g && g->state == ENF_UNGUARDED;
}

/* Takes back the count of a use that has left the table. */
static __always_inline void uncount(struct file *file, const struct enf_use *use)
{
	struct enf_close closed = {};
	struct enf_ledger *l;
	bool last;

	forget_writer((__u64)file, use);
	l = bpf_map_lookup_elem(&ledger, &use->dev);
	if (!l)
		return; /* cannot be: it was made when the file was counted, and nobody removes it */
	/* written first: whoever reads a count of 0 finds who may open it again */
	if (use->flags & ENF_USE_BY_PROGRAM && !(use->flags & ENF_USE_UNPERMITTED)) {
		closed.at_ns = bpf_ktime_get_boot_ns();
		closed.tgid = use->tgid;
		bpf_map_update_elem(&closes, &use->dev, &closed, BPF_ANY);
	}
	if (!(use->flags & (ENF_USE_UNPERMITTED | ENF_USE_COMMANDS))) /* raw commands go past the cache */
		note_unwritten(file, use->dev);
	last = __sync_fetch_and_add(&l->uses, -1) <= 1;
	if (use->flags & ENF_USE_UNPERMITTED)
		__sync_fetch_and_add(&l->unpermitted, -1);
	if (last || (use->flags & ENF_USE_WRITER && is_unguarded(use->dev))) /* a local disk is read after each writer */
		report_use(ENF_EV_USE_END, use->dev, use->mode, (__u64)file, use->has_holder, true);
}

static long empty_slot(__u32 slot, __u64 *file)
{
	__u64 key = slot_key(*file, slot);
	struct enf_use *found = bpf_map_lookup_elem(&uses, &key), use;
	bool counts;

	if (!found)
		return 1; /* the end of its slots */
	use = *found;
	counts = !(use.flags & ENF_USE_COMMANDS) || make_void(found, &use);
	if (!bpf_map_delete_elem(&uses, &key) && counts) /* it was counted once, so it is uncounted once */
		uncount((void *)*file, &use);
	return 0;
}

SEC("lsm/file_free_security")
int BPF_PROG(uncount_file, struct file *file)
{
	__u64 key = (__u64)file;

	note_zfs_close(file); /* first: whoever reads a count of 0 finds that ZFS may open it again */
	if (!bpf_map_lookup_elem(&uses, &key))
		return 0; /* not a file that was counted */
	key = address_of(file);
	bpf_loop(MOST_SLOTS, empty_slot, &key, 0);
	return 0;
}

/* enforcerd runs this at an upgrade for what was open before these programs counted (enforcer/kernel/upgrade.py).  User
 * space cannot add to a count in one step.  Returns 0 or an errno. */
SEC("syscall")
int take_over_count(struct enf_handover *old)
{
	struct enf_use use = old->use, *there;
	__u64 file = old->file;
	struct enf_writers *w;
	struct enf_ledger *l;
	long error;

	if (is_void(&use) && old->n > 0)
		return -bpf_map_update_elem(&uses, &file, &use, BPF_NOEXIST);
	if (is_void(&use)) {
		there = bpf_map_lookup_elem(&uses, &file);
		if (there && is_void(there))
			bpf_map_delete_elem(&uses, &file);
		return 0; /* it was closed while it was handed over */
	}
	l = ledger_of(use.dev);
	w = writers_of(use.dev);
	if (!l || !w)
		return EBUSY; /* the table is full */
	if (!file) {
		__sync_fetch_and_add(&l->inflight, old->n);
		return 0; /* enforcerd writes it off once nobody has the device open */
	}
	if (old->n < 0) {
		there = bpf_map_lookup_elem(&uses, &file);
		if (there && there->since_ns == use.since_ns && !bpf_map_delete_elem(&uses, &file)) {
			forget_writer(file, &use);
			__sync_fetch_and_add(&l->uses, -1);
		}
		return 0; /* it was closed while it was handed over */
	}
	__sync_fetch_and_add(&l->uses, 1);
	error = bpf_map_update_elem(&uses, &file, &use, BPF_NOEXIST);
	if (error) {
		__sync_fetch_and_add(&l->uses, -1);
	} else if (use.flags & ENF_USE_WRITER) {
		__sync_fetch_and_add(&w->files, 1);
		note_change(use.dev, use.flags & ENF_USE_BY_PROGRAM ? 1 : 0);
	}
	return -error; /* EEXIST: both gates have counted it */
}

/* A character device does not keep the number of its disk.  If that disk is gone, its file is no use of the next one. */
static long void_if_on(struct bpf_map *table, const __u64 *key, struct enf_use *found, __u32 *dev)
{
	struct enf_use use = *found;
	struct enf_ledger *l = bpf_map_lookup_elem(&ledger, dev);

	if (l && use.dev == *dev && use.flags & ENF_USE_COMMANDS && make_void(found, &use)) {
		forget_writer(*key, &use);
		__sync_fetch_and_add(&l->uses, -1);
	}
	return 0;
}

SEC("fentry/bdev_add")
int BPF_PROG(forget_at_birth, struct block_device *bdev, dev_t dev)
{
	__u32 number = dev, disk;
	struct block_device *whole = BPF_CORE_READ(bdev, bd_disk, part0);
	struct enf_ledger *l = bpf_map_lookup_elem(&ledger, &number);
	struct enf_guard *g, inherited = {};

	if (l && l->uses > 0)
		bpf_for_each_map_elem(&uses, void_if_on, &number, 0);
	bpf_map_delete_elem(&guard, &number); /* a reused number has no identity: born unknown */
	bpf_map_delete_elem(&unwritten, &number);
	bpf_map_delete_elem(&readers, &number);
	bpf_map_delete_elem(&closes, &number);
	note_change(number, 0);
	if (whole && whole != bdev) {
		disk = BPF_CORE_READ(whole, bd_dev);
		g = bpf_map_lookup_elem(&guard, &disk);
		if (g) {
			inherited = *g;
			inherited.token = 0;
			inherited.flags &= ~ENF_GUARD_LOCAL; /* a rule may name the partition */
			if (inherited.state == ENF_LIVE || inherited.state == ENF_CLOSING)
				inherited.state = ENF_FREE; /* the disk's lease is not the partition's: a gate asks */
			bpf_map_update_elem(&guard, &number, &inherited, BPF_ANY);
		}
	}
	report_use(ENF_EV_DEVICE_ADDED, number, 0, 0, false, true);
	return 0;
}

#endif
