-- A node's poll, which assigns runs to the node and does the chores that are due.

-- Makes `me` the keeper of waiting runs. For a kind with an entry in `floors`, the search begins at
-- that number, and covers only the priority in `priorities`: see poll_3. It also claims up to
-- `claims` runs of each kind, with the lease 0: see `Store::poll`.
create or replace function handover.take_3(
    me text, room integer, kinds text[], rooms integer[], takes_large boolean, priorities integer[], floors bigint[],
    claims integer[], a_revision text, generation bigint, generation_ms bigint,
    out names text[], out has_more boolean, out has_claimed boolean
) language plpgsql as $$
declare
    next record;
    chosen text[];
    chosen_keys text[];
    claimed text[];
    -- The number of started runs for each key, with the chosen runs.
    counts jsonb := '{}';
    started bigint;
    has_controls boolean;
    may_be_held_back boolean;
    has_turn boolean;
    may_start boolean;
    has_used_turns boolean := false;
    -- The keys that may have more free slots than ready runs.
    refills text[];
    full_kind text;
    full_kinds integer := cardinality(array_positions(rooms, 0));
    budget integer := 5000;
begin
    names := '{}';
    loop
        chosen := '{}';
        chosen_keys := '{}';
        claimed := '{}';
        full_kind := null;
        for next in
            select c.*, k.at from unnest(kinds, rooms, priorities, floors) with ordinality k (kind, free, priority, floor, at),
                lateral (
                    select * from (
                        select name, priority, number, limit_key, limit_max, run, queued_ms,
                            owner is null and command_version is null and not (paused or retried) as is_new
                        from handover.tasks t
                        where k.floor is null and t.stage = 'ready' and t.kind = k.kind and (takes_large or not is_large)
                        order by priority desc, number limit least(k.free, room) for no key update skip locked
                    ) from_head
                    union all
                    select * from (
                        select name, priority, number, limit_key, limit_max, run, queued_ms,
                            owner is null and command_version is null and not (paused or retried) as is_new
                        from handover.tasks t
                        where k.floor is not null and t.stage = 'ready' and t.kind = k.kind and t.priority = k.priority and t.number >= k.floor
                        order by number limit least(k.free, room) for no key update skip locked
                    ) from_floor
                ) c
            order by c.priority desc, c.number limit room
        loop
            if next.limit_key is not null then
                if has_controls is null then
                    perform handover.lock_limits();
                    has_controls := exists (select from handover.controls where topic in ('paused_key', 'rate'));
                    may_be_held_back := (select max(unblock_us) from handover.start_turns) is not null;
                end if;
                started := (counts->>next.limit_key)::bigint;
                if started is null and next.limit_max < handover.no_limit() then
                    started := handover.started_with(next.limit_key) + cardinality(array_positions(chosen_keys, next.limit_key));
                end if;
                may_start := coalesce(started < next.limit_max, true);
                if may_start and may_be_held_back then
                    may_start := handover.held_back_until(kinds[next.at], next.limit_key) <= handover.now_us();
                end if;
                has_turn := case when may_start and has_controls then handover.take_turn(next.limit_key) end;
                may_start := coalesce(has_turn, may_start);
                if started is not null then
                    counts := counts || jsonb_build_object(next.limit_key, started + may_start::integer);
                end if;
                if not may_start then
                    update handover.tasks set stage = 'blocked' where name = next.name;
                    -- The next run of this kind may come before the rest of this list.
                    full_kind := kinds[next.at];
                    exit;
                elsif has_turn then
                    has_used_turns := true;
                elsif next.limit_max > 500 then
                    refills := refills || next.limit_key::text;
                end if;
                chosen_keys := chosen_keys || next.limit_key::text;
            -- A failover may have lost the claim of an older run, whose node still runs it.
            elsif claims[next.at] > 0 and next.is_new and least(next.queued_ms, handover.time_ms(null, next.run)) > coalesce(generation_ms, 0) then
                claimed := claimed || next.name::text;
                claims[next.at] := claims[next.at] - 1;
            end if;
            chosen := chosen || next.name::text;
            rooms[next.at] := rooms[next.at] - 1;
        end loop;
        names := names || chosen;
        room := room - cardinality(chosen);
        -- The lock of the limits must not wait for a disk or a standby, so such a poll claims nothing.
        if claimed <> '{}' and has_controls is null then
            update handover.tasks
            set stage = 'started', keeper = me, owner = me, lease = 0, epoch = (generation << 40) + nextval('handover.epochs'),
                held = true, revision = a_revision, was_claimed_by_poll = true
            where name = any (claimed);
            has_claimed := true;
            exit when claimed = chosen;
            chosen := array(select unnest(chosen) except select unnest(claimed));
        end if;
        if chosen <> '{}' then
            update handover.tasks set stage = 'started', keeper = me where name = any (chosen);
        end if;
        exit when full_kind is null;
        budget := budget - 250 - handover.block(full_kind);
        exit when budget <= 0;
    end loop;
    if refills is not null then
        insert into handover.freed (limit_key) select distinct unnest(refills);
    end if;
    -- Concurrent polls may have found no ready run, and this node may be too full to continue.
    if cardinality(refills) >= 100 or (has_used_turns and (room = 0 or cardinality(array_positions(rooms, 0)) > full_kinds)) then
        perform handover.notify();
    end if;
    has_more := budget <= 0;
end $$;

-- Enqueues a name's follow-up if its run has ended. Returns false if a row is locked.
create or replace function handover.promote(a_name text) returns boolean language plpgsql set lock_timeout = '1ms' as $$
declare
    t record;
    next handover.follow_ups;
    keeps_failure boolean;
begin
    -- An end that has not committed may have missed the follow-up, so it must be waited for.
    select ctid as at, run, stage, delete_after is not null as has_ended, undo into t
    from handover.tasks where name = a_name for no key update skip locked;
    if not found and exists (select from handover.tasks where name = a_name) then
        return false;
    elsif not t.has_ended then
        return true;
    end if;
    select * into next from handover.follow_ups where name = a_name for update skip locked;
    if not found then
        return not exists (select from handover.follow_ups where name = a_name);
    end if;
    keeps_failure := t.stage = 'failed'
        and exists (select from handover.signals where name = a_name and run = handover.any_run() and not is_consumed);
    if t.undo is not null then
        perform handover.set_aside(a_name) where keeps_failure;
        -- The failed run is undone first. Its end leaves another chore.
        perform handover.request_undo(array[t.at], interval '7 days');
        return true;
    end if;
    begin
        perform handover.set_aside(a_name) where keeps_failure;
        next.run := coalesce(handover.run_after(t.run, next.run), next.run);
        delete from handover.follow_ups where name = a_name and handover.insert_run(next, null, t.run, true);
        return found;
    exception when lock_not_available then
        return false;
    end;
end $$;

-- Returns whether more chores can be done at once.
create or replace function handover.do_chores() returns boolean language plpgsql as $$
declare
    chore handover.chores;
    cascaded record;
    is_done boolean;
    budget integer := 5000;
begin
    for chore in
        select * from handover.chores where id <= (select max(id) from handover.chores) order by id limit 250 for update skip locked
    loop
        if chore.what = 'cancel' then
            -- First, because a transaction that was open at the cancellation may add a child.
            is_done := handover.forget_revocation(chore.name, chore.run);
            cascaded := handover.cancel_descendants(chore.name, chore.run, chore.retention, budget);
            if not cascaded.is_done and cascaded.ended < budget then
                perform handover.stop_descendants(chore.name, chore.run, chore.retention, budget);
            end if;
            is_done := is_done and cascaded.is_done;
            budget := budget - cascaded.ended;
        else
            is_done := handover.promote(chore.name);
        end if;
        if is_done then
            delete from handover.chores where id = chore.id;
            budget := budget - 20;
        else
            -- To the end of the line, so that locked rows delay no other chore.
            update handover.chores set id = default where id = chore.id;
        end if;
        exit when budget <= 0;
    end loop;
    return budget <= 0;
end $$;

-- Deletes rows whose retention has expired. A child that its parent may still ask for is checked
-- again after a quarter of the parent's age, between a minute and a day. A failure that needs an
-- operator is checked again after a week. Deciding that here covers the rows that any release has written.
create or replace function handover.delete_expired() returns void language plpgsql as $$
declare
    names text[] := array(
        select name from handover.tasks where delete_after <= now() order by delete_after limit 10000 for update skip locked);
    needed text[];
    delays interval[];
begin
    delete from handover.notices where made_at < now() - interval '10 minutes' and ctid = any (array(
        select ctid from handover.notices where made_at < now() - interval '10 minutes' limit 10000 for update skip locked));
    if names = '{}' then
        return;
    end if;
    with kept as (
        update handover.tasks set delete_after = now() + interval '7 days'
        where name = any (names) and stage = 'failed' and not dismissed and handover.keeps_failures(kind) returning name
    )
    select array(select unnest(names) except select name from kept) into names;
    select array_agg(child), array_agg(greatest(interval '1 minute', least(interval '1 day',
        (now() - to_timestamp(('x' || left(replace(parent.run::text, '-', ''), 12))::bit(48)::bigint / 1000)) / 4)))
    into needed, delays
    from unnest(names) child, handover.parent_of(child) family,
        lateral (select run, stage from handover.tasks where name = handover.parent_row(family) collate "C" limit 1) parent
    where handover.tag(parent.run) = family[3] and parent.stage not in ('finished', 'cancelled');
    for at in 1 .. coalesce(cardinality(needed), 0) loop
        update handover.tasks set delete_after = now() + delays[at] where name = needed[at];
    end loop;
    names := array(select unnest(names) except select unnest(needed));
    delete from handover.tasks where name = any (names);
    delete from handover.signals where name = any (names) and (is_consumed or name not in (select name from handover.signalled));
end $$;

-- Takes from `me` the runs that it keeps and does not hold: all of them, or else those whose rows were
-- locked at the last call. A poll waits for no row, so a notice remembers each locked one.
create or replace function handover.release_unheld(me text, generation bigint, of_all boolean) returns void language plpgsql as $$
declare
    recipient text := 'release ' || me;
    names text[];
begin
    with skipped as (
        delete from handover.notices where keeper = recipient and ctid = any (array(
            select ctid from handover.notices where keeper = recipient for update skip locked))
        returning name
    )
    select array_agg(name) into names from skipped;
    if not of_all and names is null then
        return;
    end if;
    with unheld as (
        select name, run from handover.tasks
        where stage = 'started' and wake_at is null and keeper = me and not (held and epoch >> 40 = generation)
            and (of_all or name in (select unnest(names)))
    ), released as (
        update handover.tasks set keeper = null, held = false where name = any (array(
            select name from handover.tasks
            where stage = 'started' and wake_at is null and keeper = me and not (held and epoch >> 40 = generation)
                and (of_all or name in (select unnest(names)))
            for no key update skip locked))
        returning name, run
    )
    insert into handover.notices (keeper, name, run)
    select recipient, name, run from (table unheld except table released) locked;
end $$;

-- Serves a node's poll. `version` is 3, or 1 from a node of 0.5.0 behind a wrapper without that release's trait `Ledger`. The rows, by `what`:
--   'generation'  number_
--   'controls'    number_ is the version of the controls
--   'beat'        text_ is the session, number_ its counter
--   'cancelled'   text_ is the name, with run_
--   'pause', 'resume' or 'cancel'   a command for the run text_ with run_; number_ is its version
--   'clock'       number_ is the Unix time in microseconds
--   'ended'       text_ is a name that this node watches
--   'signalled'   text_ is the name
--   'unawaited'   text_ is a sleeper that has received a signal for which it did not wait
--   'unread'      text_ is a name whose run, of kind_, has ended with number_ unread signals
--   'claim'       text_ is the name, with run_ and epoch_, of a run that an earlier poll has claimed
--   'abandoned'   text_ is an assigned run that a poll of the session key_ had claimed, and that has no state
--   'replaced'    text_ is an assigned run that leaves the queue, and run_ the run that had its name before
--   'next'        number_ is the milliseconds until the next poll
--   'skipped'     number_ is the dead index entries that the search for ready runs has read
--   'run'         text_ is the name, number_ its place in the queue, with all other columns; epoch_ is
--                 null unless this poll has claimed the run
-- While an old snapshot prevents vacuum, every started run leaves a dead entry at the head of the
-- queue. A node that has read many of them passes `priorities` and `floors` for a while, to continue
-- where it stopped.
create or replace function handover.poll_3(
    me text, beats boolean, evict text[], again boolean, room integer, kinds text[], rooms integer[],
    priorities integer[], floors bigint[], version integer, seen bigint, claims integer[], a_revision text
) returns table (
    what text, text_ text, number_ bigint, run_ uuid, kind_ text, args_ bytea, json_ text, nodes_ bytea, priority_ integer, retried_ boolean,
    key_ text, waited_ms_ bigint, epoch_ bigint
) language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    generation bigint;
    generation_ms bigint;
    durability text := current_setting('synchronous_commit');
    has_claimed boolean;
    has_blocked_keys boolean;
    names text[] := '{}';
    had_room boolean := room > 0;
    resumed record;
    resumed_count integer;
    paused_kinds text[];
    undos record;
    taken record;
    promoted integer;
    has_chores boolean;
    has_notices boolean;
    is_command boolean;
    commanded text[];
    has_signals boolean;
    has_ends boolean;
    first_later timestamptz;
    has_more boolean := false;
    next_ms bigint := handover.until_skipped_work();
    entries bigint;
begin
    -- Only a claim has to outlast a crash.
    perform set_config('synchronous_commit', 'off', true);
    generation := handover.checked_generation(seen);
    what := 'generation';
    number_ := generation;
    return next;
    -- One statement finds the usual case, in which there is none of this to do.
    select (select min(id) from handover.chores) is not null, exists (select from handover.notices where keeper = me),
        (select min(id) from handover.signalled) is not null, m.controls_version, m.generation_ms,
        array(select name from handover.controls where topic = 'paused_kind'),
        exists (select from handover.notices where keeper = handover.waiter(me))
    into has_chores, has_notices, has_signals, number_, generation_ms, paused_kinds, has_ends from handover.meta m;
    what := 'controls';
    return next;
    if has_chores then
        has_more := handover.do_chores();
    end if;
    if beats then
        what := 'beat';
        for text_, number_ in select * from handover.beat(me, version) loop
            return next;
        end loop;
        perform handover.note_kinds(me, kinds, rooms), handover.delete_expired();
    end if;
    if evict <> '{}' then
        perform handover.note_lifetimes(evict);
        delete from handover.sessions
        where session in (select session from handover.sessions where session = any (evict) for update skip locked);
        update handover.tasks set keeper = null, held = false where name = any (array(
            select name from handover.tasks where stage = 'started' and wake_at is null and keeper = any (evict)
            for no key update skip locked));
        -- Nodes without a link to the session have no other way to learn that its runs are free.
        perform handover.notify() where found;
    end if;
    if again or beats then
        perform handover.release_unheld(me, generation, again);
    end if;
    if again then
        what := 'claim';
        for text_, run_, epoch_ in
            select name, run, epoch from handover.tasks
            where claims is not null and stage = 'started' and wake_at is null and keeper = me and held and lease = 0 and state is null
        loop
            return next;
        end loop;
    end if;
    -- A chore may have left a notice.
    if has_notices or has_chores then
        what := 'cancelled';
        for text_, run_, is_command in
            delete from handover.notices n where keeper = me and ctid = any (array(
                select ctid from handover.notices where keeper = me for update skip locked))
            returning name, run, n.is_command
        loop
            if is_command then
                commanded := commanded || text_;
            else
                return next;
            end if;
        end loop;
        -- A node without a ledger reads no commands, but stops a run that has ended.
        if version < 3 and commanded is not null then
            perform handover.obey_cancellations(null, array(
                select name from handover.tasks where name = any (commanded) and command = 'cancel' and undo is null for update skip locked));
            -- The next poll tries the locked rows again.
            insert into handover.notices (keeper, name, run, is_command)
            select me, name, run, true from handover.tasks where name = any (commanded) and command = 'cancel' and keeper = me
                and undo is null;
        end if;
    end if;
    if has_ends or has_chores then
        what := 'ended';
        for text_ in select handover.fetch_ends(me) loop
            return next;
        end loop;
    end if;
    if has_signals then
        for what, text_, number_, kind_ in select * from handover.deliver_signals_3(me, kinds) loop
            if what = 'next' then
                next_ms := least(next_ms, number_);
            else
                return next;
            end if;
        end loop;
    end if;

    what := 'woken';
    if version > 1 and 0 = any (rooms) then
        -- Sleepers wait for a slot on a full node, because its tasks may never end. 64 is MAX_WOKEN.
        for text_ in
            select c.name from unnest(kinds, rooms) k (kind, free), lateral (
                select name from handover.tasks t
                where wake_at > 'epoch' and wake_at <= now() and k.kind <> all (paused_kinds) and t.kind = k.kind
                    and (version > 2 or undo is null)
                order by wake_at limit 64 for no key update skip locked
            ) c where k.free = 0
        loop
            names := names || text_;
            return next;
        end loop;
    end if;
    if room > 0 then
        -- Runs whose nodes are gone come first, and then the sleepers that are due.
        for resumed in
            select c.name, c.wake_at, k.at from unnest(kinds, rooms) with ordinality k (kind, free, at), lateral (
                select * from (
                    select name, wake_at from handover.tasks t
                    where stage = 'started' and wake_at is null and keeper is null and t.kind = k.kind and (version > 1 or not is_large)
                        and (version > 2 or undo is null)
                    limit least(k.free, room) for no key update skip locked
                ) orphans
                union all
                select * from (
                    select name, wake_at from handover.tasks t
                    where wake_at > 'epoch' and wake_at <= now() and k.kind <> all (paused_kinds) and t.kind = k.kind
                        and (version > 1 or not is_large) and (version > 2 or undo is null)
                    order by wake_at limit least(k.free, room) for no key update skip locked
                ) sleepers
                limit least(k.free, room)
            ) c order by c.wake_at nulls first limit room
        loop
            names := names || resumed.name::text;
            rooms[resumed.at] := rooms[resumed.at] - 1;
            room := room - 1;
            if resumed.wake_at is not null then
                text_ := resumed.name;
                return next;
            end if;
        end loop;
    end if;
    resumed_count := cardinality(names);
    if names <> '{}' then
        what := 'abandoned';
        for text_, key_ in
            update handover.tasks set keeper = me, wake_at = null where name = any (names)
            returning name, case when was_claimed_by_poll and lease = 0 and state is null then owner end
        loop
            if key_ <> me then
                return next;
            end if;
        end loop;
    end if;
    if had_room or version > 1 then
        select least(next_ms, ceil(date_part('epoch', min(first.wake_at) - clock_timestamp()) * 1000)),
            (select min(not_before) from handover.tasks where stage = 'later')
        into next_ms, first_later
        from unnest(kinds) k, lateral (
            select wake_at from handover.tasks where kind = k and wake_at > now() order by wake_at limit 1) first
        where k <> all (paused_kinds);
    end if;
    if had_room then
        if first_later <= now() then
            with due as (
                update handover.tasks set stage = handover.waiting_stage(null, limit_key) where name = any (array(
                    select name from handover.tasks where stage = 'later' and not_before <= now() order by not_before limit 2000
                    for no key update skip locked))
                returning limit_key
            ), freed as (
                insert into handover.freed (limit_key) select distinct limit_key from due where limit_key is not null
            )
            select count(*) into promoted from due;
            first_later := (select min(not_before) from handover.tasks where stage = 'later');
        end if;
        -- A run that is overdue and was not promoted is locked by a transaction, which may stay open for long.
        next_ms := least(next_ms, case when promoted < 2000 and first_later <= now() then 1000
            else ceil(date_part('epoch', first_later - clock_timestamp()) * 1000) end);
    end if;
    if room > 0 or beats then
        has_blocked_keys := handover.unblock();
        has_more := has_more or has_blocked_keys is true;
    end if;
    if version > 2 and (select min(kind) from handover.undo_queue where not is_blocked) is not null then
        undos := handover.take_undos(me, beats, kinds, paused_kinds, room, rooms);
        -- A poll that has the lock of the limits claims nothing.
        select undos.room, undos.rooms, names || undos.names, least(next_ms, undos.next_ms), case when undos.names is null then claims end
        into room, rooms, names, next_ms, claims;
        resumed_count := cardinality(names);
        what := 'woken';
        for text_ in select unnest(undos.names) loop
            return next;
        end loop;
    end if;
    if room > 0 then
        for at in 1 .. cardinality(kinds) loop
            if kinds[at] = any (paused_kinds) then
                rooms[at] := 0;
            end if;
        end loop;
        entries := pg_stat_get_xact_tuples_returned('handover.tasks_ready'::regclass)
            - pg_stat_get_xact_tuples_fetched('handover.tasks_ready'::regclass);
        taken := handover.take_3(me, room, kinds, rooms, version > 1, priorities, floors,
            case when has_blocked_keys is null then claims end, a_revision, generation, generation_ms);
        has_claimed := taken.has_claimed;
        names := names || taken.names;
        has_more := has_more or taken.has_more;
        next_ms := least(next_ms, ((select min(unblock_us) from handover.start_turns) - handover.now_us()) / 1000 + 1);
        what := 'skipped';
        number_ := pg_stat_get_xact_tuples_returned('handover.tasks_ready'::regclass)
            - pg_stat_get_xact_tuples_fetched('handover.tasks_ready'::regclass) - entries;
        return next;
    end if;
    if has_more or next_ms is not null then
        what := 'next';
        number_ := case when has_more then 0 else greatest(0, next_ms) end;
        return next;
    end if;
    if version > 2 then
        if commanded is not null or resumed_count > 0 or again then
            for what, text_, number_, run_ in select * from handover.commands_for(me, commanded, names[:resumed_count], again) loop
                return next;
            end loop;
        end if;
        what := 'clock';
        number_ := handover.now_us();
        return next;
    end if;
    if has_claimed then
        -- An epoch that a crash of the server took back would be given twice.
        perform set_config('synchronous_commit', case when durability = 'off' then 'local' else durability end, true);
    end if;
    return query
    select r.tag, t.name collate "default", case when t.owner is null or (n.at > resumed_count and t.held) then t.number end, r.run, t.kind collate "default",
        case when r.has_args then t.args end, case when r.has_args then t.args_json::text end, t.nodes, t.priority, t.retried,
        t.limit_key collate "default",
        case when n.at > resumed_count then greatest(0, handover.unix_ms(clock_timestamp()) - handover.due_ms(t.queued_ms, t.run, t.not_before)) end,
        case when n.at > resumed_count and t.held and has_claimed then t.epoch end
    from unnest(names) with ordinality n (name, at),
        lateral (select * from handover.tasks t where t.name = n.name collate "C" limit 1) t,
        lateral (values ('run', t.run, not t.is_large), ('replaced', case when n.at > resumed_count then t.previous_run end, false)) r (tag, run, has_args)
    where r.run is not null
    order by n.at;
end $$;
