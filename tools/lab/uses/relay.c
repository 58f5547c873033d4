// SPDX-License-Identifier: GPL-2.0-or-later
/* relay PORT: joins a guest's connection, which is standard input, to that port of the host's loopback.
 *
 * QEMU's user network with restrict=on lets a guest reach only what guestfwd names.  Of its two forms only cmd: serves
 * several connections at a time, and it starts this program for each of them.  So the start must be cheap: nodes whose
 * answers come late connect again, and a costly start would make the next answers later still. */
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <unistd.h>

#define GUEST 0

/* A half-close is passed on.  If either side is gone altogether, the program ends. */
static void pump(int from, int to)
{
	char data[65536];
	ssize_t got, sent;

	while ((got = read(from, data, sizeof(data))) > 0)
		for (ssize_t at = 0; at < got; at += sent)
			if ((sent = send(to, data + at, got - at, MSG_NOSIGNAL)) < 0)
				_exit(0);
	if (got < 0 || shutdown(to, SHUT_WR))
		_exit(0);
}

static void *answers(void *host)
{
	pump((intptr_t)host, GUEST);
	return NULL;
}

int main(int count, char **words)
{
	struct sockaddr_in to = { .sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK) };
	int host = socket(AF_INET, SOCK_STREAM, 0), yes = 1;
	pthread_t back;

	if (count != 2)
		return 2;
	to.sin_port = htons(atoi(words[1]));
	if (connect(host, (struct sockaddr *)&to, sizeof(to)))
		return 1;
	setsockopt(host, IPPROTO_TCP, TCP_NODELAY, &yes, sizeof(yes));
	if (pthread_create(&back, NULL, answers, (void *)(intptr_t)host))
		return 1;
	pump(GUEST, host);
	return pthread_join(back, NULL);
}
