// A client that asks at a fixed rate, whether it is answered or not ("open loop"). A request's time counts from when it was due, so a stall of the
// server is seen whole (Tene, "How NOT to Measure Latency").
//
//   paced RATE REQUESTS KEYS REQUEST PORT...
//
// REQUEST is RESP, in which each __rand_int__ stands for a number below KEYS. No value of a reply may have a line break, or begin with one of $*-.
// Prints p50, p99 and p99.9 in milliseconds.

#include <arpa/inet.h>
#include <err.h>
#include <netinet/tcp.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/timerfd.h>
#include <time.h>
#include <unistd.h>

enum { CLIENTS = 48, TIMER = CLIENTS, TICK_NS = 200000, DIGITS = 12 };

static struct client {
  int socket;
  long awaited;  // The number of the request whose reply comes next.
  long lines;    // How many lines of that are known to be missing.
  size_t column;
  char line[80];
} clients[CLIENTS];

static long rate, answered;
static int64_t began, *took;

static int64_t now(void) {
  struct timespec time;
  clock_gettime(CLOCK_MONOTONIC, &time);
  return time.tv_sec * 1000000000LL + time.tv_nsec;
}

static int64_t due(long request) { return began + request * (1000000000LL / TICK_NS) / rate * TICK_NS; }

static void receive(struct client *client) {
  static char bytes[1 << 16];
  ssize_t count = read(client->socket, bytes, sizeof bytes);
  if (count <= 0) errx(1, "the server has closed a connection");
  for (char *byte = bytes, *line = client->line; byte < bytes + count; byte++) {
    if (client->column < sizeof client->line - 1) line[client->column++] = *byte;
    if (*byte != '\n') continue;
    line[client->column] = 0;
    client->column = 0;
    if (line[0] == '-') errx(1, "the server says %s", line);
    if (line[1] != '-') client->lines += line[0] == '*' ? atol(line + 1) : line[0] == '$';
    if (--client->lines > 0) continue;
    took[answered++] = now() - due(client->awaited);
    client->awaited += CLIENTS;
    client->lines = 1;
  }
}

static void ask(int socket, const char *pattern, char *request, long keys) {
  for (const char *at = pattern; (at = strstr(at, "__rand_int__")); at += DIGITS)
    for (long key = random() % keys, digit = DIGITS; digit--; key /= 10) request[at - pattern + digit] = '0' + key % 10;
  if (write(socket, request, strlen(request)) < 0) err(1, "write");
}

static int open_to(int port) {
  struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {htonl(INADDR_LOOPBACK)}};
  int opened = socket(AF_INET, SOCK_STREAM, 0), yes = 1;
  char pong[7];
  if (connect(opened, (struct sockaddr *)&address, sizeof address)) err(1, "connect");
  setsockopt(opened, IPPROTO_TCP, TCP_NODELAY, &yes, sizeof yes);
  if (write(opened, "PING\r\n", 6) < 0 || recv(opened, pong, sizeof pong, MSG_WAITALL) < 0) err(1, "PING");
  return opened;
}

static int ascending(const void *a, const void *b) { return (*(int64_t *)a > *(int64_t *)b) - (*(int64_t *)a < *(int64_t *)b); }

int main(int count, char **words) {
  if (count < 6) errx(2, "usage: paced RATE REQUESTS KEYS REQUEST PORT...");
  long requests = atol(words[2]), keys = atol(words[3]), sent = 0;
  char *request = strdup(words[4]);
  int events = epoll_create1(0), timer = timerfd_create(CLOCK_MONOTONIC, 0);
  rate = atol(words[1]);
  took = calloc(requests, sizeof *took);
  for (int at = 0; at < CLIENTS; at++) {
    clients[at] = (struct client){.socket = open_to(atoi(words[5 + at % (count - 5)])), .awaited = at, .lines = 1};
    epoll_ctl(events, EPOLL_CTL_ADD, clients[at].socket, &(struct epoll_event){EPOLLIN, {.u32 = at}});
  }
  epoll_ctl(events, EPOLL_CTL_ADD, timer, &(struct epoll_event){EPOLLIN, {.u32 = TIMER}});
  srandom(began = now());
  timerfd_settime(timer, 0, &(struct itimerspec){{0, TICK_NS}, {0, TICK_NS}}, NULL);
  while (answered < requests) {
    struct epoll_event ready[CLIENTS + 1];
    for (int64_t until = now(); sent < requests && due(sent) <= until; sent++) ask(clients[sent % CLIENTS].socket, words[4], request, keys);
    for (int at = epoll_wait(events, ready, CLIENTS + 1, -1); at-- > 0;) {
      uint64_t ticks;
      if (ready[at].data.u32 != TIMER) receive(&clients[ready[at].data.u32]);
      else if (read(timer, &ticks, sizeof ticks) < 0) err(1, "timer");
    }
  }
  qsort(took, requests, sizeof *took, ascending);
  printf("%f %f %f\n", took[requests / 2] / 1e6, took[requests * 99 / 100] / 1e6, took[requests * 999 / 1000] / 1e6);
}
