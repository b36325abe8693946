// Load generator for any zmq-raft cluster: keeps C RequestUpdate messages in flight to the leader
// and counts final replies (status true with a log index). Usage: loadgen N C SIZE SECRET url,url,...
// A URL may end with ?key= and the public key of its peer. LOADGEN_KEYS must then hold the public and the secret key
// of the load generator, concatenated. All keys are in Z85.
// Build: g++ -O2 -o loadgen loadgen.cpp -lzmq
#include <zmq.h>
#include <algorithm>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <ctime>
#include <string>
#include <unistd.h>
#include <vector>
static double now() { timespec t; clock_gettime(CLOCK_MONOTONIC, &t); return t.tv_sec + t.tv_nsec * 1e-9; }
static void dial(void *s, const std::string &url) {
  size_t at = url.find("?key=");
  if (at != std::string::npos) {
    std::string own = getenv("LOADGEN_KEYS");
    zmq_setsockopt(s, ZMQ_CURVE_SERVERKEY, url.c_str() + at + 5, 41);
    zmq_setsockopt(s, ZMQ_CURVE_PUBLICKEY, own.substr(0, 40).c_str(), 41); zmq_setsockopt(s, ZMQ_CURVE_SECRETKEY, own.substr(40).c_str(), 41);
  }
  zmq_connect(s, url.substr(0, at).c_str());
}
int main(int argc, char **argv) {
  if (argc < 6) { fprintf(stderr, "usage: loadgen N C SIZE SECRET url,url,...\n"); return 2; }
  int N = atoi(argv[1]), C = atoi(argv[2]), S = atoi(argv[3]);
  std::string secret = argv[4], list = argv[5], leader;
  void *ctx = zmq_ctx_new();
  int zero = 0;
  std::vector<std::string> urls;
  for (size_t p = 0; p < list.size();) { size_t q = list.find(',', p); if (q == std::string::npos) q = list.size(); urls.push_back(list.substr(p, q - p)); p = q + 1; }
  for (int tries = 0; tries < 40 && leader.empty(); tries++) {
    for (auto &u : urls) {
      void *d = zmq_socket(ctx, ZMQ_DEALER); int ms = 500;
      zmq_setsockopt(d, ZMQ_LINGER, &zero, 4); zmq_setsockopt(d, ZMQ_RCVTIMEO, &ms, 4); dial(d, u);
      zmq_send(d, "\1", 1, ZMQ_SNDMORE); zmq_send(d, "^", 1, ZMQ_SNDMORE); zmq_send(d, secret.data(), secret.size(), 0);
      char b[8]; bool is = false; int more, k = 0; size_t l = 4;
      do { int r = zmq_recv(d, b, 8, 0); if (r < 0) break; if (k == 1) is = r > 0 && b[0]; zmq_getsockopt(d, ZMQ_RCVMORE, &more, &l); k++; } while (more);
      zmq_close(d);
      if (is) { leader = u; break; }
    }
    if (leader.empty()) usleep(250000);
  }
  if (leader.empty()) { fprintf(stderr, "no leader\n"); return 1; }
  void *s = zmq_socket(ctx, ZMQ_DEALER); int ms = 10000;
  zmq_setsockopt(s, ZMQ_LINGER, &zero, 4); zmq_setsockopt(s, ZMQ_SNDHWM, &zero, 4); zmq_setsockopt(s, ZMQ_RCVHWM, &zero, 4); zmq_setsockopt(s, ZMQ_RCVTIMEO, &ms, 4);
  dial(s, leader);
  std::vector<char> data(S, 'a'); std::vector<double> t0(N), lat; lat.reserve(N);
  unsigned char rid[12]; uint32_t sec = time(nullptr); uint32_t salt = (uint32_t)getpid() * 2654435761u ^ (uint32_t)(now() * 1e6);
  rid[0] = sec >> 24; rid[1] = sec >> 16; rid[2] = sec >> 8; rid[3] = sec; memcpy(rid + 4, &salt, 4);
  auto send = [&](int i) { memcpy(rid + 8, &i, 4); t0[i] = now(); zmq_send(s, rid, 12, ZMQ_SNDMORE); zmq_send(s, "=", 1, ZMQ_SNDMORE); zmq_send(s, secret.data(), secret.size(), ZMQ_SNDMORE); zmq_send(s, data.data(), S, 0); };
  double t = now(); int sent = 0, got = 0, bad = 0; while (sent < C && sent < N) send(sent++);
  while (got < N) {
    unsigned char f[3][64]; int n[3] = {0, 0, 0}, k = 0, more; size_t l = 4;
    do { unsigned char *p = f[k < 3 ? k : 2]; int r = zmq_recv(s, p, 64, 0); if (r < 0) { fprintf(stderr, "no reply for 10 s after %d of %d\n", got, N); return 1; } if (k < 3) n[k] = r; zmq_getsockopt(s, ZMQ_RCVMORE, &more, &l); k++; } while (more);
    if (n[0] != 12) continue;
    bool ok = n[1] > 0 && f[1][0];
    if (ok && k == 2) continue; // accepted, not yet committed
    if (!ok) bad++;
    int i; memcpy(&i, f[0] + 8, 4); if (i >= 0 && i < N) lat.push_back(now() - t0[i]);
    got++; if (sent < N) send(sent++);
  }
  double dt = now() - t; std::sort(lat.begin(), lat.end());
  printf("{\"n\":%d,\"in_flight\":%d,\"size\":%d,\"per_s\":%.0f,\"p50_ms\":%.3f,\"p99_ms\":%.3f,\"max_ms\":%.3f,\"rejected\":%d}\n", N, C, S, N / dt, lat[lat.size() / 2] * 1e3, lat[(size_t)(lat.size() * .99)] * 1e3, lat.back() * 1e3, bad);
  return bad != 0;
}
