// The beginning of every program that program.py writes: torch's scalar functions, and the loop over rounds.

static_assert(sizeof(long) == 8, "long must have 64 bits");

#define DEFINE_MATH(name) \
    inline float name##_(float x) { return __builtin_##name##f(x); } \
    inline double name##_(double x) { return __builtin_##name(x); }
DEFINE_MATH(sqrt)
DEFINE_MATH(exp)
DEFINE_MATH(log)
DEFINE_MATH(log1p)
DEFINE_MATH(expm1)
DEFINE_MATH(cos)
DEFINE_MATH(sin)
DEFINE_MATH(tanh)
DEFINE_MATH(floor)
DEFINE_MATH(ceil)
DEFINE_MATH(trunc)
DEFINE_MATH(rint)
DEFINE_MATH(log2)
DEFINE_MATH(erf)
#define round_ rint_
#define KEEP_INTEGERS(name) template <class T> T name##_(T a) { return a; }
KEEP_INTEGERS(floor) KEEP_INTEGERS(ceil) KEEP_INTEGERS(trunc) KEEP_INTEGERS(rint)
template <class T> T not_(T a) { return ~a; }
inline bool not_(bool a) { return !a; }
template <class T> T pow_(T a, T b) {  // of integers
    if (b < 0) return a == 1 || long(a) == -1 ? (b & 1 ? a : 1) : 0;
    T result = 1;
    for (; b; b >>= 1, a *= a) result *= b & 1 ? a : 1;
    return result;
}
inline float pow_(float a, float b) { return __builtin_powf(a, b); }
inline double pow_(double a, double b) { return __builtin_pow(a, b); }

template <class T> T fma_(T a, T b, T c) { return a * b + c; }
inline float fma_(float a, float b, float c) { return __builtin_fmaf(a, b, c); }
inline double fma_(double a, double b, double c) { return __builtin_fma(a, b, c); }

// As in Python, a remainder has the sign of the divisor.
template <class T> T with_sign_of_(T rest, T b) { return rest != 0 && (rest < 0) != (b < 0) ? rest + b : rest; }
template <class T> T mod_(T a, T b) { return b == 0 || long(b) == -1 ? 0 : with_sign_of_<T>(a % b, b); }
inline float mod_(float a, float b) { return with_sign_of_(__builtin_fmodf(a, b), b); }
inline double mod_(double a, double b) { return with_sign_of_(__builtin_fmod(a, b), b); }
template <class T> T quotient_(T a, T b) { return b == 0 ? 0 : long(b) == -1 ? -a : a / b - (mod_(a, b) != a % b); }
inline float quotient_(float a, float b) { return b == 0 ? a / b : rint_((a - mod_(a, b)) / b); }
inline double quotient_(double a, double b) { return b == 0 ? a / b : rint_((a - mod_(a, b)) / b); }

// As in torch, these pass NaN on.
template <class T> T abs_(T a) { return a < 0 ? -a : a + 0; }
template <class T> T max_(T a, T b) { return a > b || a != a ? a : b; }
template <class T> T min_(T a, T b) { return a < b || a != a ? a : b; }

// rng._finish
inline long finish_(unsigned long z) {
    z = (z ^ z >> 33) * 0xff51afd7ed558ccdUL;
    z = (z ^ z >> 33) * 0xc4ceb9fe1a85ec53UL;
    return z ^ z >> 33;
}

// Calls keep(rank, j) for the k largest of magnitude(0), ..., magnitude(d - 1), in the order of j. Among equal ones, the first
// are taken. `heap` has room for k numbers. Returns false if there is a NaN.
template <class T, class Magnitude, class Keep> bool select_(long d, long k, T* heap, Magnitude magnitude, Keep keep) {
    for (long i = 0; i < k; i++) heap[i] = -1;
    for (long j = 0; j < d; j++) {  // the heap holds the k largest so far, with the smallest of them at its root
        T value = magnitude(j);
        if (value <= heap[0]) continue;
        if (value != value) return false;
        long i = 0;
        for (long child = 1; child < k; child = 2 * i + 1) {
            if (child + 1 < k && heap[child + 1] < heap[child]) child++;
            if (value <= heap[child]) break;
            heap[i] = heap[child];
            i = child;
        }
        heap[i] = value;
    }
    T least = heap[0];
    long ties = 0, rank = 0;
    for (long i = 0; i < k; i++) ties += heap[i] == least;
    for (long j = 0; j < d && rank < k; j++) {
        T value = magnitude(j);
        if (value > least || (value == least && ties-- > 0)) keep(rank++, j);
    }
    return rank == k;
}

struct Path {
    bool (*round)(char**, const double*, long, bool);
    char** memories;
    const double* numbers;
};

// Runs the rounds for the rows t to stop - 1 of the tables, each on the first path that accepts it, and writes its index to order[t].
// Ends early at a round that none accepts. Returns the row after the last round that has run.
extern "C" long run(long t, long stop, Path* paths, long count, long* order) {
    for (; t < stop; t++) {
        long i = 0;
        while (i < count && !paths[i].round(paths[i].memories, paths[i].numbers, t, t == stop - 1)) i++;
        if (i == count) break;
        order[t] = i;
    }
    return t;
}
