/* SPDX-License-Identifier: GPL-2.0-or-later */
/* What one task is in the middle of: nested vfs_get_tree calls, nested block device opens, and the permit that
 * sb_mount left for the superblock of the same mount(2).
 *
 * Tracing programs set and remove these marks, and the kernel may skip one of them.  So a mark only counts in the
 * system call in which it was set.  If a mark is missing, because its program was skipped or the table is full, the
 * guard is stricter with that one open. */
#ifndef TASK_H
#define TASK_H

#include "calls.h"
#include "writers.h"
#include <bpf/bpf_core_read.h>
#include <bpf/bpf_tracing.h>

#define CALL_MIX 0x9e3779b97f4a7c15ULL /* odd, so that no bit of an argument is lost */

/* A name of up to eight characters as one number. */
#define WORD(a, b, c, d, e, f, g, h)                                                                             \
	((__u64)a | (__u64)b << 8 | (__u64)c << 16 | (__u64)d << 24 | (__u64)e << 32 | (__u64)f << 40 |         \
	 (__u64)g << 48 | (__u64)h << 56)

static __always_inline __u64 task_start_ns(void)
{
	return bpf_get_current_task_btf()->start_boottime;
}

static __always_inline void begin_event(struct enf_event *e, __u32 kind)
{
	struct task_struct *me = (void *)bpf_get_current_task();
	__u64 id = bpf_get_current_pid_tgid();

	__builtin_memset(e, 0, sizeof(*e));
	e->kind = kind;
	e->at_ns = bpf_ktime_get_boot_ns();
	e->tid = id;
	e->tgid = id >> 32;
	e->uid = bpf_get_current_uid_gid();
	e->start_ns = BPF_CORE_READ(me, start_boottime);
	e->mount_ns = BPF_CORE_READ(me, nsproxy, mnt_ns, ns.inum);
	bpf_get_current_comm(e->comm, sizeof(e->comm));
}

static __always_inline struct enf_event *new_event(__u32 kind)
{
	struct enf_event *e = bpf_ringbuf_reserve(&events, sizeof(*e), 0);

	if (e)
		begin_event(e, kind);
	else
		COUNT(events_lost);
	return e;
}

static __always_inline void alarm(__u32 what, __u32 dev)
{
	struct enf_event *e = new_event(ENF_EV_ALARM);

	COUNT(alarms);
	if (!e)
		return;
	e->mode = what;
	e->dev = dev;
	bpf_ringbuf_submit(e, BPF_RB_FORCE_WAKEUP);
}

/* A number for the system call that this task is in, from its arguments; 0 outside of one.  Two calls in a row may have
 * the same number if they are alike in everything. */
static __always_inline __u64 this_call(void)
{
	struct pt_regs *regs = call_registers();
	__u64 mixed;

	if (!regs)
		return 0;
	mixed = call_number(regs);
	mixed = mixed * CALL_MIX + CALL_ARG1(regs);
	mixed = mixed * CALL_MIX + CALL_ARG2(regs);
	return mixed * CALL_MIX + CALL_ARG3(regs);
}

/* Counts the elements of "tasks", before one is made and after one is gone.  A look at the count is much cheaper than one
 * at that table, and nearly always all that is needed. */
static __always_inline __u32 *marks_of(__u32 tid)
{
	__u32 slot = tid & (MARKED - 1);

	return bpf_map_lookup_elem(&marked, &slot);
}

static __always_inline void forget_task(__u32 tid)
{
	__u32 *marks = marks_of(tid);

	if (!bpf_map_delete_elem(&tasks, &tid) && marks)
		__sync_fetch_and_add(marks, -1);
}

static __always_inline struct enf_task *this_task(void)
{
	__u32 tid = bpf_get_current_pid_tgid(), *marks = marks_of(tid);
	struct enf_task *t;
	__u64 call;

	if (marks && !*marks)
		return NULL;
	t = bpf_map_lookup_elem(&tasks, &tid);
	if (!t || t->start_ns != task_start_ns())
		return NULL;
	call = this_call();
	if (t->call != call) /* what is left of an earlier system call; the end of a mount or an open was skipped there */
		t->depth = t->open_depth = t->gate_no_answer = 0;
	t->call = call;
	return t;
}

static __always_inline struct enf_task *this_task_made(void)
{
	__u32 zero = 0, tid = bpf_get_current_pid_tgid();
	struct enf_task *t = this_task(), *blank;
	__u32 *marks = marks_of(tid);

	if (t)
		return t;
	blank = bpf_map_lookup_elem(&blank_task, &zero);
	if (marks)
		__sync_fetch_and_add(marks, 1);
	if (!blank || bpf_map_update_elem(&tasks, &tid, blank, BPF_ANY)) { /* what it replaces stays counted */
		if (marks)
			__sync_fetch_and_add(marks, -1);
		alarm(ENF_ALARM_TASKS_FULL, 0);
		return NULL;
	}
	t = bpf_map_lookup_elem(&tasks, &tid);
	if (!t)
		return NULL;
	t->start_ns = task_start_ns();
	t->call = this_call();
	return t;
}

static __always_inline void drop_idle_task(struct enf_task *t)
{
	__u32 tid = bpf_get_current_pid_tgid();

	if (!t->depth && !t->open_depth && !t->permit_ns && !t->late_refusal && !t->carrier_arg && !t->heartbeat_dev)
		forget_task(tid);
}

static __always_inline struct enf_frame *top_frame(struct enf_task *t)
{
	__u32 i;

	if (!t || !t->depth || t->depth > ENF_FRAMES)
		return NULL;
	i = t->depth - 1;
	barrier_var(i); /* keep the bound where the verifier sees it */
	return &t->frames[i & (ENF_FRAMES - 1)];
}

static __always_inline struct enf_open *top_open(struct enf_task *t)
{
	__u32 i;

	if (!t || !t->open_depth || t->open_depth > ENF_OPENS)
		return NULL;
	i = t->open_depth - 1;
	barrier_var(i);
	return &t->opens[i & (ENF_OPENS - 1)];
}

static __always_inline void add_inflight(__u32 dev, __s64 n)
{
	struct enf_ledger *l = ledger_of(dev);

	if (l && __sync_fetch_and_add(&l->inflight, n) + n < 0)
		__sync_fetch_and_add(&l->inflight, -n); /* it was written off meanwhile, and must not hide the next open */
}

/* Where the next mark goes.  Opens and mounts do not nest this deep: if all places are taken, the marks are left over
 * from calls that were alike, and are dropped. */
static __always_inline __u32 next_slot(__u32 *depth, __u32 places)
{
	__u32 slot = *depth < places ? *depth : 0;

	*depth = slot + 1;
	return slot;
}

static __always_inline int push_open(__u32 claim)
{
	struct enf_task *t = this_task_made();
	__u32 i;

	if (!t)
		return 0;
	i = next_slot(&t->open_depth, ENF_OPENS);
	barrier_var(i);
	i &= ENF_OPENS - 1;
	t->opens[i].claim = claim;
	t->opens[i].dev = 0;
	return 0;
}

/* One more open file of a device.  The count goes up first: if the file cannot be kept, the count stays up for ever,
 * and so does the lease.
 *
 * A program's file is counted before its open is judged, so at first it is no permitted use.  "unpermitted" goes up before
 * "uses" and down after it, so that a refused open does not look like a permitted one in between. */
static __always_inline bool count_file(struct file *file, __u32 dev, __u32 mode, bool holder, __u32 flags)
{
	struct enf_use use = { .dev = dev, .mode = mode, .has_holder = holder, .flags = flags };
	struct enf_ledger *l = ledger_of(dev);
	__u64 key = (__u64)file;

	if (!l) {
		alarm(ENF_ALARM_USES_FULL, dev);
		return false;
	}
	if (flags & ENF_USE_UNPERMITTED)
		__sync_fetch_and_add(&l->unpermitted, 1);
	__sync_fetch_and_add(&l->uses, 1);
	__sync_fetch_and_add(&l->opened, 1);
	use.since_ns = bpf_ktime_get_boot_ns();
	use.tgid = bpf_get_current_pid_tgid() >> 32;
	if (bpf_map_update_elem(&uses, &key, &use, BPF_NOEXIST)) {
		if (flags & ENF_USE_UNPERMITTED)
			__sync_fetch_and_add(&l->unpermitted, -1); /* nobody can permit it later, and it may be */
		alarm(ENF_ALARM_USES_FULL, dev);
	}
	return true;
}

/* The open of a program's file goes on: from now on it is a use. */
static __always_inline void permit_file(struct file *file, __u32 dev, bool writes)
{
	__u64 key = (__u64)file;
	struct enf_use *use = bpf_map_lookup_elem(&uses, &key);
	struct enf_ledger *l = bpf_map_lookup_elem(&ledger, &dev);

	if (!use || !l || !(use->flags & ENF_USE_UNPERMITTED))
		return;
	use->flags &= ~ENF_USE_UNPERMITTED;
	__sync_fetch_and_add(&l->unpermitted, -1);
	if (writes)
		count_writer(use);
}

/* True in an fsconfig(2) that sets an option, which is every command before FSCONFIG_CMD_CREATE. */
static __always_inline bool sets_option(void)
{
	struct pt_regs *regs = call_registers();

	return regs && call_number(regs) == NR_FSCONFIG && (__u32)CALL_ARG2(regs) < FSCONFIG_CMD_CREATE;
}

/* True in the very table load that the daemon has called a carrier's: multipath has every path open for writing on
 * every node for ever.  Nothing is written through it that does not come by the map, and that is guarded itself. */
static __always_inline bool loads_carrier(struct enf_task *t)
{
	struct pt_regs *regs = call_registers();

	if (!t || !t->carrier_arg || !regs)
		return false;
	return call_number(regs) == NR_IOCTL && (CALL_ARG2(regs) & 0xff) == DM_TABLE_LOAD_CMD &&
	       (CALL_ARG2(regs) >> 8 & 0xff) == DM_IOCTL && CALL_ARG3(regs) == t->carrier_arg;
}

/* True while mount.ocfs2 hands the heartbeat its device: a write(2) to configfs (o2hb_region_dev_store(),
 * fs/ocfs2/cluster/heartbeat.c) by the very task that was let open that device for nothing else. */
static __always_inline bool starts_heartbeat(struct enf_task *t, __u32 dev)
{
	struct pt_regs *regs = call_registers();

	return t && t->heartbeat_dev == dev && regs && call_number(regs) == NR_WRITE;
}

/* System calls that tell the guard or the gate what is going on.  CHECKS_ACCESS: it opens nothing, but the guard is asked
 * whether the caller may write to the file (inode_permission(), fs/namei.c). */
enum { OTHER = 0, CHECKS_ACCESS = 1, MOUNTS = 2, SWAPS_OFF = 3 };

static __always_inline int syscall_class(void)
{
	struct pt_regs *regs = call_registers();
	__u32 nr;

	if (!regs)
		return OTHER;
	nr = call_number(regs);
	if (in_32_bit_call()) { /* arch/x86/entry/syscalls/syscall_32.tbl */
		switch (nr) {
		case 33: case 307: case 439: case 30: case 271: case 299: case 320: case 412:
			return CHECKS_ACCESS; /* access faccessat faccessat2 utime utimes futimesat utimensat utimensat_time64 */
		case 21: case 431:
			return MOUNTS; /* mount fsconfig */
		case 115:
			return SWAPS_OFF;
		}
		return OTHER;
	}
	switch (nr & ~X32_BIT) { /* arch/x86/entry/syscalls/syscall_64.tbl */
	case 21: case 269: case 439: case 132: case 235: case 261: case 280:
		return CHECKS_ACCESS; /* the same, in the same order */
	case 165: case 431:
		return MOUNTS;
	case 168:
		return SWAPS_OFF;
	}
	return OTHER;
}

/* True while this task opens the file of this very device by its path.  The kernel keeps the path that a task walks in
 * task_struct, from the first step until the file is open (path_openat(), fs/namei.c).  That cannot be skipped, and it
 * is the same for open(2), io_uring and the kernel's own filp_open(). */
static __always_inline bool opens_by_path(__u32 dev)
{
	struct task_struct *me = (void *)bpf_get_current_task();
	struct inode *inode = BPF_CORE_READ(me, nameidata, path.dentry, d_inode);

	return inode && (BPF_CORE_READ(inode, i_mode) & S_IFMT) == S_IFBLK && BPF_CORE_READ(inode, i_rdev) == dev;
}

/* True while this task walks a path: a device that the kernel opens then, other than the one at the end of the path,
 * belongs to an automount. */
static __always_inline bool walks_path(void)
{
	struct task_struct *me = (void *)bpf_get_current_task();

	return BPF_CORE_READ(me, nameidata);
}

/* CAP_SYS_ADMIN in the initial user namespace, which every mount of a block device takes. */
static __always_inline bool may_mount_devices(void)
{
	const struct cred *cred = bpf_get_current_task_btf()->cred;
	const struct cred___old *old = (const void *)cred;

	if (bpf_core_field_exists(old->cap_effective.cap))
		return !cred->user_ns->parent && old->cap_effective.cap[0] & 1 << CAP_SYS_ADMIN;
	return !cred->user_ns->parent && cred->cap_effective.val & 1ULL << CAP_SYS_ADMIN;
}

/* True while this task mounts what gate_sb_mount has judged, by the very name of its type.  What an automount brings in
 * while the task walks a path is something else. */
static __always_inline bool judged_by_sb_mount(void)
{
	struct task_struct *me = bpf_get_current_task_btf();
	struct pt_regs *regs = call_registers();

	return regs && call_number(regs) == (in_32_bit_call() ? NR_MOUNT_COMPAT : NR_MOUNT) && !me->nameidata &&
	       may_mount_devices();
}

/* A filesystem that uses no device needs no note if nobody will ask what it is: no rule is about any such type, or
 * gate_sb_mount has judged it. */
static __always_inline bool needs_no_note(struct fs_context *fc)
{
	struct enf_config *c;

	if (fc->fs_type->fs_flags & FS_REQUIRES_DEV)
		return false;
	c = the_config();
	return (c && !c->types_asked) || judged_by_sb_mount();
}

#endif
