// The baseline: a leader and two followers that send, write and fsync the same frames as a zmq-raft cluster,
// without consensus, validation or recovery. The same load generator drives it.
// Usage: baseline follower PORT FILE | baseline leader PORT FILE F1PORT F2PORT
// Build: g++ -O2 -pthread -o baseline baseline.cpp -lzmq
#include <zmq.h>
#include <atomic>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <fcntl.h>
#include <string>
#include <sys/uio.h>
#include <thread>
#include <unistd.h>
#include <vector>
static std::string url(const char *p) { return std::string("tcp://127.0.0.1:") + p; }
static int openlog(const char *f) { int fd = open(f, O_RDWR | O_CREAT | O_TRUNC, 0644); if (posix_fallocate(fd, 0, 512 << 20)) {} fsync(fd); return fd; }
static void put(int fd, off_t &at, const std::string &b) { if (pwrite(fd, b.data(), b.size(), 65536 + at % (400 << 20)) < 0) exit(1); uint32_t o[2] = {(uint32_t)at, 0}; if (pwrite(fd, o, 8, (at / 4) % 65000) < 0) exit(1); fdatasync(fd); at += b.size(); }
int main(int, char **v) {
  void *ctx = zmq_ctx_new(); int zero = 0; off_t at = 0; int more; size_t l = 4;
  void *r = zmq_socket(ctx, ZMQ_ROUTER); zmq_setsockopt(r, ZMQ_SNDHWM, &zero, 4); zmq_setsockopt(r, ZMQ_RCVHWM, &zero, 4); zmq_setsockopt(r, ZMQ_LINGER, &zero, 4);
  zmq_bind(r, url(v[2]).c_str()); int fd = openlog(v[3]);
  if (!strcmp(v[1], "follower")) for (;;) {
    zmq_msg_t id, m; std::string b; zmq_msg_init(&id); zmq_msg_recv(&id, r, 0); more = zmq_msg_more(&id);
    while (more) { zmq_msg_init(&m); zmq_msg_recv(&m, r, 0); more = zmq_msg_more(&m); b.append((char *)zmq_msg_data(&m), zmq_msg_size(&m)); zmq_msg_close(&m); }
    put(fd, at, b); zmq_msg_send(&id, r, ZMQ_SNDMORE); zmq_send(r, "\1", 1, ZMQ_SNDMORE); zmq_send(r, "\1", 1, 0);
  }
  void *f[2]; for (int i = 0; i < 2; i++) { f[i] = zmq_socket(ctx, ZMQ_DEALER); zmq_setsockopt(f[i], ZMQ_SNDHWM, &zero, 4); zmq_setsockopt(f[i], ZMQ_RCVHWM, &zero, 4); zmq_connect(f[i], url(v[4 + i]).c_str()); }
  void *w = zmq_socket(ctx, ZMQ_PAIR), *w2 = zmq_socket(ctx, ZMQ_PAIR); zmq_bind(w, "inproc://w"); zmq_connect(w2, "inproc://w");
  std::thread([&] { for (;;) { std::string *b; if (zmq_recv(w2, &b, sizeof b, 0) < 0) return; put(fd, at, *b); zmq_send(w2, "", 0, 0); } }).detach();
  struct Req { zmq_msg_t id; char rid[12]; }; std::vector<Req> in, out; std::string buf, cur; std::vector<std::string> es; uint32_t index = 0; int acks = 0; bool busy = false, self = false; int pend[2] = {0, 0};
  for (;;) {
    zmq_pollitem_t p[4] = {{r, 0, ZMQ_POLLIN, 0}, {f[0], 0, ZMQ_POLLIN, 0}, {f[1], 0, ZMQ_POLLIN, 0}, {w, 0, ZMQ_POLLIN, 0}}; zmq_poll(p, 4, -1);
    if (p[0].revents) for (int n = 0; n < 4096; n++) {
      Req q; zmq_msg_init(&q.id); if (zmq_msg_recv(&q.id, r, ZMQ_DONTWAIT) < 0) break;
      zmq_msg_t m[5]; int k = 0; more = 1; while (more && k < 5) { zmq_msg_init(&m[k]); zmq_msg_recv(&m[k], r, 0); more = zmq_msg_more(&m[k]); k++; }
      if (*(char *)zmq_msg_data(&m[1]) == '^') { zmq_msg_send(&q.id, r, ZMQ_SNDMORE); zmq_send(r, zmq_msg_data(&m[0]), zmq_msg_size(&m[0]), ZMQ_SNDMORE); zmq_send(r, "\1", 1, ZMQ_SNDMORE); zmq_send(r, "\xa1" "1", 2, ZMQ_SNDMORE); zmq_send(r, "\x90", 1, 0); }
      else { memcpy(q.rid, zmq_msg_data(&m[0]), 12); std::string e(q.rid, 12); e.append(8, 0); e.append((char *)zmq_msg_data(&m[3]), zmq_msg_size(&m[3])); buf += e; es.push_back(std::move(e)); in.push_back(q); }
      for (int i = 0; i < k; i++) zmq_msg_close(&m[i]);
    }
    for (int i = 0; i < 2; i++) if (p[1 + i].revents) { char c[8]; do { zmq_recv(f[i], c, 8, 0); zmq_getsockopt(f[i], ZMQ_RCVMORE, &more, &l); } while (more); pend[i]--; acks++; }
    if (p[3].revents) { char c; zmq_recv(w, &c, 1, 0); self = true; }
    if (busy && self && acks >= 1 && !out.empty()) { for (auto &q : out) { index++; unsigned char j[5] = {0xce, (unsigned char)(index >> 24), (unsigned char)(index >> 16), (unsigned char)(index >> 8), (unsigned char)index}; zmq_msg_send(&q.id, r, ZMQ_SNDMORE); zmq_send(r, q.rid, 12, ZMQ_SNDMORE); zmq_send(r, "\1", 1, ZMQ_SNDMORE); zmq_send(r, j, 5, 0); } out.clear(); }
    if (busy && self && pend[0] == 0 && pend[1] == 0) busy = false;
    if (!busy && !in.empty()) {
      busy = true; self = false; acks = 0; out.swap(in); cur.swap(buf); buf.clear(); std::string *b = &cur; zmq_send(w, &b, sizeof b, 0);
      for (int i = 0; i < 2; i++) { pend[i]++; for (int h = 0; h < 7; h++) zmq_send(f[i], "abc", 3, ZMQ_SNDMORE); for (size_t e = 0; e < es.size(); e++) zmq_send(f[i], es[e].data(), es[e].size(), e + 1 < es.size() ? ZMQ_SNDMORE : 0); } es.clear();
    }
  }
}
