/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Local disks: mounts that pass without a question, because the daemon has said beforehand what it would answer
 * (enforcer/daemon/devices/local_disks.py).
 *
 * The guard judges each device that such a mount opens, as it does without a daemon.  So outdated knowledge of a disk's
 * content lets nobody write without a lease.  It costs one refused attempt, and then it is dropped. */
#ifndef LOCAL_H
#define LOCAL_H

#include "ask.h"

#define CGROUP_LEVELS 12
#define CGROUP_NAME_BYTES 256 /* NAME_MAX and its end */
#define OPTIONS_BYTES 4096    /* copy_mount_options(), fs/namespace.c */

/* Types that open no other device before sb_alloc_security, and afterwards only one that an option or the superblock names. */
static __always_inline bool is_plain_type(const char *fstype)
{
	__u64 name = *(__u64 *)fstype;

	return name == WORD('e', 'x', 't', '4', 0, 0, 0, 0) || name == WORD('e', 'x', 't', '3', 0, 0, 0, 0) ||
	       name == WORD('e', 'x', 't', '2', 0, 0, 0, 0) || name == WORD('x', 'f', 's', 0, 0, 0, 0, 0) ||
	       name == WORD('v', 'f', 'a', 't', 0, 0, 0, 0) || name == WORD('e', 'x', 'f', 'a', 't', 0, 0, 0);
}

/* True if the policy permits every mount of the device, and nothing has changed it since the daemon found a filesystem of
 * one device there.  Not static: the verifier goes through a global function once. */
__noinline int is_local(__u32 dev)
{
	struct enf_guard *g = bpf_map_lookup_elem(&guard, &dev);
	struct enf_local *l;
	__u32 sum = 0;

	if (!g || g->state != ENF_UNGUARDED || !(g->flags & ENF_GUARD_LOCAL))
		return false;
	l = bpf_map_lookup_elem(&locals, &dev);
	if (!l || !l->single)
		return false;
#pragma unroll
	for (int i = 0; i < ENF_TOUCHING; i++) {
		__u32 each = l->touching[i];
		struct enf_changes *c;

		if (!each)
			break;
		c = bpf_map_lookup_elem(&changes, &each);
		sum += c ? c->count : 0;
	}
	return sum == l->changes;
}

struct option_scan {
	const char *data;
	__u64 last; /* the last eight bytes; the newest is the highest */
	__u64 plain;
};

static long scan_option(__u32 index, struct option_scan *scan)
{
	__u8 next = 0;

	bpf_probe_read_kernel(&next, sizeof(next), scan->data + index);
	scan->last = scan->last >> 8 | (__u64)next << 56;
	scan->plain = !next;
	return !next || scan->last >> 32 == WORD('d', 'e', 'v', '=', 0, 0, 0, 0) ||
	       scan->last >> 32 == WORD(',', 's', 'b', '=', 0, 0, 0, 0) ||
	       scan->last == WORD('j', 'o', 'u', 'r', 'n', 'a', 'l', '_') ||
	       scan->last >> 8 == WORD('d', 'e', 'v', 'i', 'c', 'e', '=', 0);
}

/* Of the noted options that a plain type accepts, only "noload" and "norecovery" begin so.  They add no device. */
static __always_inline bool omits_journal(const char *key)
{
	return key[0] == 'n' && key[1] == 'o';
}

/* True if an option may name a device, or another superblock.  "data" and "fc" are those of judge_mount(). */
static __always_inline bool names_device(const char *data, __u64 fc)
{
	struct option_scan scan = { .data = data, .last = (__u64)',' << 56, .plain = !data };
	struct enf_params *p = bpf_map_lookup_elem(&params, &fc);

	if (p && (p->used > 2 || !omits_journal(p->slots[0].key) || (p->used == 2 && !omits_journal(p->slots[1].key))))
		return true;
	if (data)
		bpf_loop(OPTIONS_BYTES, scan_option, &scan, 0);
	return !scan.plain;
}

/* False if the names of this task's control group do not fit. */
static __always_inline bool tell_cgroup(struct enf_passed *p)
{
	struct task_struct *me = (void *)bpf_get_current_task();
	struct cgroup *group = BPF_CORE_READ(me, cgroups, dfl_cgrp), *parent;
	__u64 at = 0;
	long n;

#pragma unroll
	for (int i = 0; i < CGROUP_LEVELS; i++) {
		barrier_var(at); /* keep the bound where the verifier sees it */
		if (at > sizeof(p->cgroup) - CGROUP_NAME_BYTES)
			return false;
		parent = BPF_CORE_READ(group, self.parent, cgroup);
		if (!parent) {
			p->cgroup[at] = 0;
			return true;
		}
		n = bpf_probe_read_kernel_str(p->cgroup + at, CGROUP_NAME_BYTES, BPF_CORE_READ(group, kn, name));
		if (n <= 0)
			return false;
		at += n;
		group = parent;
	}
	return false;
}

/* False if the path of this task's program does not fit, or it has none.  The verifier lets no helper take both the file and
 * the record, so the path goes through this task's element of "asks". */
static __always_inline bool tell_program(struct enf_passed *p)
{
	struct enf_ask *room = new_ask(ENF_OP_SB_MOUNT);
	struct file *exe = room ? bpf_get_task_exe_file(bpf_get_current_task_btf()) : NULL;
	long n = 0;

	if (room && exe) {
		n = bpf_d_path(&exe->f_path, room->target, sizeof(p->exe));
		bpf_probe_read_kernel_str(p->exe, sizeof(p->exe), room->target);
		p->exe_ino = BPF_CORE_READ(exe, f_inode, i_ino);
		p->exe_bytes = BPF_CORE_READ(exe, f_inode, i_size);
		bpf_put_file(exe);
	}
	drop_ask();
	return n > 0;
}

/* Tells the daemon all that the record needs, because the caller may be gone when it reads this.  Returns the number of the
 * intent, or 0 if the mount has to ask: something does not fit, or the room is needed for refusals. */
static __always_inline __u64 report_passed(__u32 dev, const char *fstype, const char *source, const struct path *target, bool read_only)
{
	struct enf_passed *p;
	__u64 intent;
	long n;

	if (bpf_ringbuf_query(&events, BPF_RB_AVAIL_DATA) > RING_BYTES / 2)
		return 0;
	p = bpf_ringbuf_reserve(&events, sizeof(*p), 0);
	if (!p)
		return 0;
	p->target[0] = 0;
	n = bpf_probe_read_kernel_str(p->source, sizeof(p->source), source);
	if (n <= 0 || n == sizeof(p->source) || (target && bpf_d_path((struct path *)target, p->target, sizeof(p->target)) < 0) ||
	    !tell_program(p) || !tell_cgroup(p)) {
		bpf_ringbuf_discard(p, BPF_RB_NO_WAKEUP);
		return 0;
	}
	intent = new_intent();
	begin_event(&p->event, ENF_EV_PASSED);
	p->event.intent = intent;
	p->event.dev = dev;
	p->event.mode = read_only;
	p->event.syscall_nr = call_number(task_registers());
	__builtin_memcpy(p->event.fstype, fstype, sizeof(p->event.fstype));
	bpf_ringbuf_submit(p, BPF_RB_NO_WAKEUP);
	return intent;
}

/* The local disk that the source of a mount(2) should be, or 0.  The kernel has not looked the path up yet, and it may lead
 * elsewhere.  So gate_sb_alloc decides again, by the number. */
static __always_inline __u32 local_by_name(const char *source)
{
	struct enf_source_key key = {};
	__u32 *found, dev;

	bpf_probe_read_kernel_str(key.path, sizeof(key.path), source);
	found = bpf_map_lookup_elem(&local_names, &key);
	dev = found ? *found : 0;
	return dev && is_local(dev) ? dev : 0;
}

/* The verdict about a new superblock, whose device is known by its number. */
static __always_inline bool passes_as_local(struct enf_frame *f)
{
	struct fs_context *fc = (void *)f->fc;
	bool told = f->flags & ENF_FRAME_PASSED;

	f->flags &= ~ENF_FRAME_PASSED;
	if (!is_plain_type(f->fstype) || !is_local(f->dev) || names_device(NULL, f->fc))
		return false;
	if (!told)
		f->intent = report_passed(f->dev, f->fstype, BPF_CORE_READ(fc, source), NULL, f->flags & ENF_FRAME_READ_ONLY);
	if (f->intent)
		f->flags |= ENF_FRAME_ASKED | ENF_FRAME_PASSED;
	return f->intent;
}

#endif
