-- Rights to the added functions, for databases in which PUBLIC may not execute them. A role that can
-- run a node gets all. Whoever may execute one function or write to handover.tasks gets those that other
-- functions call. They confer nothing beyond the role's rights to the tables.
do $$
declare
    tasks constant regclass := 'handover.tasks';
    right_ record;
begin
    for right_ in
        with added (name, is_called) as (values
            ADDED
        ), held (grantee, runs_nodes) as (
            select grantee, proname ~ '^poll_[0-9]+$' from pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
            where pronamespace = (select relnamespace from pg_class where oid = tasks)
            union all
            select grantee, false from pg_class, aclexplode(relacl) where oid = tasks and privilege_type in ('INSERT', 'UPDATE')
        )
        select distinct name, case when grantee = 0 then 'public' else grantee::regrole::text end as role
        from added, held where (is_called or runs_nodes) and not has_function_privilege('public', name::regproc::oid, 'execute')
    loop
        execute format('grant execute on function %s to %s', right_.name, right_.role);
    end loop;
end $$;
