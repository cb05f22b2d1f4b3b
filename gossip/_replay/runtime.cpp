// The beginning of every program that emit.py writes: torch's scalar functions, and the loop over rounds.

#define MATH(g) \
    inline float g##_(float x) { return __builtin_##g##f(x); } \
    inline double g##_(double x) { return __builtin_##g(x); }
MATH(sqrt) MATH(exp) MATH(log) MATH(log1p) MATH(expm1) MATH(cos) MATH(sin) MATH(tanh) MATH(floor) MATH(ceil)
inline float pow_(float a, float b) { return __builtin_powf(a, b); }
inline double pow_(double a, double b) { return __builtin_pow(a, b); }
template <class T> T fma_(T a, T b, T c) { return a * b + c; }
inline float fma_(float a, float b, float c) { return __builtin_fmaf(a, b, c); }
inline double fma_(double a, double b, double c) { return __builtin_fma(a, b, c); }
inline long mod_(long a, long b) { return b ? (a % b + b) % b : 0; }
long mod_(double, double) = delete;
template <class T> T abs_(T a) { return a < 0 ? -a : a + 0; }
template <class T> T max_(T a, T b) { return a > b || a != a ? a : b; }
template <class T> T min_(T a, T b) { return a < b || a != a ? a : b; }

// rng._finish
inline long finish_(unsigned long z) {
    z = (z ^ z >> 33) * 0xff51afd7ed558ccdUL;
    z = (z ^ z >> 33) * 0xc4ceb9fe1a85ec53UL;
    return z ^ z >> 33;
}

// Writes the indices of the k largest of value(0), …, value(d − 1), the largest first. Ties go to the lowest index.
template <long k, class F> void select_(long d, F value, long* index) {
    decltype(value(0)) kept[k];
    for (long j = 0; j < d; j++) {
        auto v = value(j);
        if (j >= k && v <= kept[k - 1]) continue;
        long i = j < k ? j : k - 1;
        for (; i > 0 && !(v <= kept[i - 1]); i--) kept[i] = kept[i - 1], index[i] = index[i - 1];
        kept[i] = v, index[i] = j;
    }
}

struct Path {
    bool (*round)(char**, const double*, long, bool);
    char** memories;
    const double* numbers;
    long uses;
};

extern "C" void run(long t, long stop, Path* paths, long count, long* last) {
    for (long i = 0; i < count; i++) paths[i].uses = 0;
    for (; t < stop; t++) {
        long i = 0;
        while (i < count && !paths[i].round(paths[i].memories, paths[i].numbers, t, t == stop - 1)) i++;
        if (i == count) return;
        paths[i].uses++;
        *last = i;
    }
}
