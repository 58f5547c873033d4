/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Guard: knows exact device numbers, never sleeps, trusts only the table. */
#ifndef GUARD_H
#define GUARD_H

#include "ledger.h"

SEC("fentry/bdev_file_open_by_dev")
int BPF_PROG(mark_open_by_dev, dev_t dev, blk_mode_t mode, void *holder, const struct blk_holder_ops *hops)
{
	if ((__u64)holder == ZFS_HOLDER)
		return push_open(ENF_CLAIM_ZFS);
	return push_open(holder ? ENF_CLAIM_ANY : mode & BLK_OPEN_WRITE ? ENF_CLAIM_WRITE : 0);
}

/* The flags of a file that a mount opens.  Without a holder, btrfs only scans the superblock: that never becomes a use. */
static __always_inline __u32 early_flags(struct enf_frame *f, bool holder)
{
	if (!f || *(__u64 *)f->fstype != WORD('b', 't', 'r', 'f', 's', 0, 0, 0))
		return 0;
	return holder ? ENF_USE_EARLY : ENF_USE_UNPERMITTED;
}

SEC("fexit/bdev_file_open_by_dev")
int BPF_PROG(unmark_open_by_dev, dev_t dev, blk_mode_t mode, void *holder, const struct blk_holder_ops *hops, struct file *ret)
{
	struct enf_task *t = this_task();
	struct enf_open *o = top_open(t);
	struct enf_frame *f = top_frame(t);
	__u64 key = (__u64)ret;

	if (!t || !t->open_depth)
		return 0;
	if (o && o->dev == dev) { /* otherwise the mark is another open's, because this one's was skipped */
		if ((__u64)ret < (__u64)-4095) { /* not ERR_PTR(), include/linux/err.h */
			count_file(ret, dev, mode, holder, early_flags(f, holder));
			if (f && holder)
				note_member(f, ret, dev);
			else if (!f && mode & BLK_OPEN_WRITE)
				count_writer(bpf_map_lookup_elem(&uses, &key));
			if (o->claim == ENF_CLAIM_ZFS && mode & BLK_OPEN_WRITE)
				note_look(device_of_file(ret), dev);
			report_use(ENF_EV_USE_BEGIN, dev, mode, (__u64)ret, holder, !(f && f->flags & ENF_FRAME_PASSED));
		}
		add_inflight(dev, -1); /* skipped: it stays up, and the lease with it, until user space has looked */
	}
	t->open_depth--;
	drop_idle_task(t);
	return 0;
}

static __always_inline void report_guard(__u32 kind, __u32 dev, const struct enf_question *q, struct enf_task *t, struct enf_frame *f, int error, bool write)
{
	struct enf_event *e = new_event(kind);
	struct pt_regs *regs = call_registers();
	bool unanswered;

	if (!e)
		return;
	e->dev = dev;
	e->error = error;
	e->syscall_nr = regs ? call_number(regs) : -1;
	e->state = q->state;
	unanswered = (f && f->flags & ENF_FRAME_NO_ANSWER) || (t && t->gate_no_answer);
	e->intent = unanswered ? (f && f->intent ? f->intent : t ? t->gate_intent : 0) : new_intent();
	e->flags = (f ? ENF_EVENT_IN_MOUNT : 0) | (write ? ENF_EVENT_WRITE : 0) |
		   (unanswered ? ENF_EVENT_FAIL_MODE : 0) | (q->pool && !(q->guard_flags & ENF_GUARD_POOL) ? ENF_EVENT_POOL : 0);
	if (f)
		__builtin_memcpy(e->fstype, f->fstype, sizeof(e->fstype));
	bpf_ringbuf_submit(e, BPF_RB_FORCE_WAKEUP);
}

/* True in a mount(2) that gate_sb_mount has asked about by its device, or has asked about in vain. */
static __always_inline bool has_mount_verdict(struct enf_task *t)
{
	return t && t->permit_ns && (t->permit_dev || t->permit_flags & ENF_PERMIT_NO_ANSWER) && judged_by_sb_mount();
}

SEC("cgroup/dev")
int guard_device(struct bpf_cgroup_dev_ctx *ctx)
{
	__u32 access = ctx->access_type >> 16, dev = ctx->major << 20 | ctx->minor, slot;
	bool write = access & BPF_DEVCG_ACC_WRITE;
	struct enf_config *c = the_config();
	struct enf_question q = {};
	struct enf_frame *f;
	struct enf_guard *g;
	struct enf_task *t;
	struct enf_open *o;
	int error, what, class;

	if ((ctx->access_type & 0xffff) != BPF_DEVCG_DEV_BLOCK || !(access & (BPF_DEVCG_ACC_READ | BPF_DEVCG_ACC_WRITE)))
		return 1; /* not a block device, or only the making of a node */
	if (!c)
		return 1; /* cannot be: a table of one element */
	t = this_task();
	o = top_open(t);
	f = top_frame(t);
	class = syscall_class();
	if (opens_by_path(dev))
		return 1; /* the file_open hook judges, and counts, every claim by a file */
	/* utimensat(2) writes back a file of NFS first.  That may open the disk below it, and such an open has a mark (pNFS,
	 * fs/nfs/blocklayout/dev.c). */
	if (class == CHECKS_ACCESS && !o && !walks_path())
		return 1; /* nothing is opened: the caller asks whether it may write to the file */
	if (!write && !f && is_self())
		return 1; /* the daemon's own look whether a device is still claimed */
	if (!f && class == MOUNTS && sets_option())
		return 1; /* fsconfig(2) names a member: btrfs reads its superblock and closes it before the call ends */
	if (!f && class == OTHER && loads_carrier(t))
		return 1; /* multipath takes a path: what uses the map is judged, and counted, by the map's own number */
	if (!write && zfs_opens(o) && tries_import())
		return 1; /* nothing is written, and nothing stays open */
	/* an unmarked read is inotify and the like, but inside a mount it is a mount whose marks were skipped */
	q.claim = f || write || (o && o->claim) || (!o && (class == MOUNTS || walks_path()));
	if (q.claim) { /* counted before it is judged, as in file_open */
		add_inflight(dev, 1);
		if (o)
			o->dev = dev;
	}
	if (!c->enforce)
		return 1; /* switched off by the administrator */
	g = bpf_map_lookup_elem(&guard, &dev);
	q.state = g ? g->state : ENF_UNKNOWN;
	q.guard_flags = (g ? flags_now(g, dev) : 0) | (has_reader(dev) ? ENF_GUARD_READER : 0);
	q.now_ns = bpf_ktime_get_boot_ns();
	q.deadline_ns = node_deadline_ns();
	q.in_mount = !!f;
	q.asked = f && f->flags & ENF_FRAME_ASKED;
	q.early = f && f->flags & ENF_FRAME_OPENS_EARLY;
	q.will_ask = q.early && !has_mount_verdict(t);
	q.refused = f && f->refused;
	q.cluster = f ? f->flags & ENF_FRAME_CLUSTER && f->dev == dev : class == OTHER && starts_heartbeat(t, dev);
	q.reader = f && f->flags & (q.asked ? ENF_FRAME_READER : ENF_FRAME_READ_ONLY);
	q.unknown_allow = c->unknown_allow;
	q.pool = zfs_opens(o) || md_opens();
	if (q.pool && q.guard_flags & ENF_GUARD_UNSTARTED)
		q.state = ENF_UNKNOWN; /* the array may lie on guarded disks by now, and then the pool above it needs a lease */
	q.reopen = zfs_opens(o) && zfs_reopens(dev);
	what = enf_decide(&q);
	if (what == ENF_WOULD_REFUSE && !(f && q.asked && !(f->flags & (ENF_FRAME_NO_ANSWER | ENF_FRAME_PASSED))))
		report_guard(ENF_EV_GUARD_WOULD, dev, &q, t, f, 0, write);
	if (what != ENF_PASS && f && f->flags & ENF_FRAME_PASSED) { /* it is no local filesystem: the next attempt asks */
		f->flags &= ~ENF_FRAME_PASSED;
		slot = f->dev;
		bpf_map_delete_elem(&locals, &slot);
	}
	if (what == ENF_PASS_BEFORE_ASK && f)
		f->flags |= ENF_FRAME_OPENED;
	if (what == ENF_PASS_BEFORE_ASK && f && (!o || o->claim == ENF_CLAIM_ANY)) {
		slot = f->early_used++;
		if (slot < ENF_EARLY) {
			barrier_var(slot);
			f->early[slot & (ENF_EARLY - 1)] = dev;
		}
	}
	if (what != ENF_REFUSE)
		return 1; /* argued in enf_decide() */
	if (q.claim) {
		add_inflight(dev, -1);
		if (o)
			o->dev = 0;
	}
	error = q.refused ? f->refused : q.state == ENF_UNKNOWN ? -EAGAIN : g && g->error ? g->error : -EBUSY;
	COUNT(guard_refused);
	if (!q.refused)
		report_guard(ENF_EV_GUARD_REFUSED, dev, &q, t, f, error, write);
	if (f && q.early && !q.asked)
		f->refused = error; /* btrfs would go on without this member, to an ask of its own: the mount is refused */
	bpf_set_retval(bounded(error));
	return 0;
}

#endif
