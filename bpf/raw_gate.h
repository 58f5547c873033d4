/* SPDX-License-Identifier: GPL-2.0-or-later */
/* A file's first raw command that changes a disk is judged like an open of that whole disk for writing.  Every refusal is
 * EPERM: tools such as sg_dd repeat a command for ever after EBUSY or EAGAIN. */
#ifndef RAW_GATE_H
#define RAW_GATE_H

#include "raw_commands.h"
#include "raw_uses.h"
#include "verdict.h"

enum { OTHER_NAMESPACE = 1 };

/* Tells the audit log of a command that lacks its lease, and about which nobody can be asked. */
static __always_inline void report_command(__u32 dev, const struct enf_guard *g, int error)
{
	struct pt_regs *regs = call_registers();
	struct enf_event *e;

	if (error)
		COUNT(guard_refused);
	else if (!g || !(g->flags & ENF_GUARD_AUDIT))
		return; /* the policy lets unknown devices pass */
	e = new_event(error ? ENF_EV_GUARD_REFUSED : ENF_EV_GUARD_WOULD);
	if (!e)
		return;
	e->intent = new_intent();
	e->dev = dev;
	e->error = error;
	e->state = g ? g->state : ENF_UNKNOWN;
	e->flags = ENF_EVENT_WRITE | ENF_EVENT_COMMAND;
	e->syscall_nr = regs ? call_number(regs) : -1;
	bpf_ringbuf_submit(e, BPF_RB_FORCE_WAKEUP);
}

/* The verdict about one disk: 0, OTHER_NAMESPACE or -errno.  waits: this hook can sleep until the daemon has answered. */
static __always_inline int command_verdict(const struct raw_command *c, __u32 dev, bool waits)
{
	struct enf_guard *g = bpf_map_lookup_elem(&guard, &dev);
	bool leased, named = c->reach == ENF_NAMED_NAMESPACE;
	int error, answer, silence;
	struct enf_ask *a;

	if (!enforcing())
		return 0; /* switched off by the administrator */
	if (g && g->state == ENF_UNGUARDED)
		return 0; /* no rule speaks of it, or the system lives on it */
	leased = g && live(g, dev) && enf_covers(g->flags, false) && !has_reader(dev);
	if (g && leased && !(waits && (named || g->flags & ENF_GUARD_ASKS)))
		return 0; /* the lease is ours already */
	silence = !leased && unanswered(g) ? -EPERM : 0;
	a = waits ? new_ask(ENF_OP_FILE_OPEN) : NULL;
	if (!a) {
		if (!leased)
			report_command(dev, g, silence);
		return silence; /* it cannot wait, or there is no room to ask */
	}
	a->dev = dev;
	a->cmd = c->opcode;
	a->arg = named ? (__u64)c->cdw10 << 32 | c->nsid : 0;
	a->flags = ENF_ASK_COMMAND | (named ? ENF_ASK_IF_NAMED : 0) | (leased ? ENF_ASK_LEASED : 0);
	answer = put_ask(a);
	error = errno_of(a, answer, silence);
	if (answer == ANSWERED && !error && named && a->reply.flags & ENF_REPLY_NO_USE)
		error = OTHER_NAMESPACE;
	else if (answer == ANSWERED && !error && !usable(dev, a->reply.flags & ENF_REPLY_CLUSTER))
		error = -EPERM; /* the permit came too late: what it stood for has been given back since */
	drop_ask();
	return error; /* 0: permitted, under a lease that the count keeps */
}

/* Not static, as note_change(). */
__noinline int can_write_anyway(__u64 address, __u32 dev)
{
	struct file *file = (void *)address;
	struct inode *inode = BPF_CORE_READ(file, f_inode);

	return BPF_CORE_READ(file, f_mode) & FMODE_WRITE && (BPF_CORE_READ(inode, i_mode) & S_IFMT) == S_IFBLK &&
	       BPF_CORE_READ(inode, i_rdev) == dev;
}

/* The flags of a new use.  What lies below a map or a controller may change while its file is open.  Not static, as
 * note_change(). */
__noinline int use_flags(__u64 file, __u32 reach)
{
	struct inode *inode = BPF_CORE_READ((struct file *)file, f_inode);
	bool stays = (BPF_CORE_READ(inode, i_mode) & S_IFMT) == S_IFCHR && class_of(device_of_node(inode)) != CLASS_CONTROLLER;

	return ENF_USE_BY_PROGRAM | ENF_USE_COMMANDS | (stays && reach == ENF_OWN_DISK ? ENF_USE_OWN_DISK : 0);
}

/* Judges one disk, and counts the file as a use of it.  Returns 0 or -errno. */
static __always_inline int admit_command(const struct raw_command *c, __u32 dev, bool read_only, bool waits)
{
	int error, counted = NOT_COUNTED;
	struct enf_ledger *l;

	/* The daemon stops a use whose lease was taken over by making its disk read-only, which the drivers ignore here. */
	if (!read_only && (can_write_anyway(c->file, dev) || find_slot(c->file, dev, 0)))
		return 0; /* its open was judged, or an earlier command */
	l = ledger_of(dev);
	if (l) { /* counted before it is judged, as in file_open */
		__sync_fetch_and_add(&l->unpermitted, 1);
		__sync_fetch_and_add(&l->uses, 1);
		__sync_fetch_and_add(&l->opened, 1);
	}
	error = command_verdict(c, dev, waits);
	if (l) {
		counted = error ? NOT_COUNTED : find_slot(c->file, dev, use_flags(c->file, c->reach));
		if (counted != NEWLY_COUNTED)
			__sync_fetch_and_add(&l->uses, -1);
		__sync_fetch_and_add(&l->unpermitted, -1);
	}
	if (error || counted)
		return error == OTHER_NAMESPACE ? 0 : error;
	alarm(ENF_ALARM_USES_FULL, dev);
	return enforcing() && !needs_no_lease(bpf_map_lookup_elem(&guard, &dev)) ? -EPERM : 0; /* its lease might go meanwhile */
}

static __always_inline long admit_next(struct raw_command *c, bool waits)
{
	long disk = next_disk(c->file, c->reach, c->judged);

	if (!disk)
		return 1;
	c->judged = disk;
	c->error = admit_command(c, disk, disk & IS_READ_ONLY, waits);
	return c->error != 0;
}

static long admit_next_waiting(__u32 index, struct raw_command *c)
{
	return admit_next(c, true);
}

static long admit_next_at_once(__u32 index, struct raw_command *c)
{
	return admit_next(c, false);
}

/* True if the command passes without a search for its disks.  Not static, as note_change(). */
__noinline int needs_no_verdict(__u64 file, __u32 reach)
{
	struct enf_guard *g;
	struct enf_use *use;

	if (reach == ENF_NOTHING)
		return true;
	use = reach == ENF_OWN_DISK ? bpf_map_lookup_elem(&uses, &file) : NULL;
	g = use && use->flags & ENF_USE_OWN_DISK ? bpf_map_lookup_elem(&guard, &use->dev) : NULL;
	if (g && (g->state == ENF_LIVE || g->state == ENF_UNGUARDED))
		return true; /* a file's later commands, which may be millions */
	return is_self();
}

static __noinline int read_waiting(struct raw_command *c, unsigned int cmd, __u64 arg)
{
	read_ioctl(c, cmd, arg, true);
	return 0;
}

/* The verdict about an ioctl: 0 or -errno.  A function of its own, so that no other ioctl pays for its registers. */
static __noinline int judge_command(struct file *file, unsigned int cmd, unsigned long arg)
{
	struct raw_command c = { .file = address_of(file) };

	read_waiting(&c, cmd, arg);
	if (!needs_no_verdict(c.file, c.reach))
		bpf_loop(MOST_SLOTS, admit_next_waiting, &c, 0);
	return c.error;
}

static __noinline int read_at_once(struct raw_command *c, unsigned int cmd, __u64 arg)
{
	read_ioctl(c, cmd, arg, false);
	return 0;
}

static __always_inline int admit_at_once(struct raw_command *c)
{
	if (!needs_no_verdict(c->file, c->reach))
		bpf_loop(MOST_SLOTS, admit_next_at_once, c, 0);
	return c->error;
}

/* The same for a 32-bit program, whose hook cannot sleep.  So the lease must be there already. */
static __noinline int judge_compat_command(struct file *file, unsigned int cmd, __u32 arg)
{
	struct raw_command c = { .file = address_of(file) };

	read_at_once(&c, cmd, arg);
	return admit_at_once(&c);
}

/* Nor can this hook sleep. */
SEC("lsm/uring_cmd")
int BPF_PROG(gate_uring_cmd, struct io_uring_cmd *request, int ret)
{
	struct raw_command c = {};

	if (ret)
		return ret; /* another module has refused already */
	if ((request->file->f_inode->i_mode & S_IFMT) != S_IFCHR)
		return 0; /* a block device takes such commands only if it is open for writing */
	read_uring(&c, request);
	c.file = (__u64)BPF_CORE_READ(request, file);
	return bounded(admit_at_once(&c));
}

#endif
